"""The life of a process: its start, its signals, its children and its exit.

Start reading at `entry_point.py`, and at `signals.py` for a stop.
"""
