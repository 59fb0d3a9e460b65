"""`outlast check`: tests a host for silent data corruption before a run.

Start reading at `command.py`.
"""
