"""Finds, saves and restores what training changes in Python objects, by comparing them with a snapshot.

Start reading at `tracker.py`.
"""
