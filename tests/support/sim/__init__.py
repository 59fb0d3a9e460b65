"""A simulator that runs the real protocol in virtual time, under random faults.

Start reading at `runner.py`, and then `world.py` and `replica.py`.
"""
