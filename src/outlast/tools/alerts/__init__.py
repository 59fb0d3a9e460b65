"""Alerts that are sent when a run needs attention, recovers or finishes.

Start reading at `rules.py`.
"""
