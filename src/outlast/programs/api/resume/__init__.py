"""Decides whether a program may continue a stored run, and verifies that by recomputing recorded losses.

Start reading at `resume_verification.py`. `data_check.py` does the same for a finished run.
"""
