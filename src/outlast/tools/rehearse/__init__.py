"""`outlast rehearse`: runs a program's first steps with and without faults, and compares the two runs.

Start reading at `command.py`.
"""
