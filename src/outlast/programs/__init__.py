"""The code that infers the training state, the data and the loops from a user's program, and tells the core.

Start reading at `api/run.py`, or at `loops/` for a script that knows nothing of outlast.
"""
