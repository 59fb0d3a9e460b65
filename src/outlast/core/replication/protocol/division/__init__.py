"""Which group computes which of a step's microbatches, as pure functions.

Start reading at `assignment.py`. `splitting.py` and `balancing.py` improve on its result.
"""
