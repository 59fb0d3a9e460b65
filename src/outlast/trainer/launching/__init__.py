"""How the launcher, `outlast replay` and `outlast branch` load and start a `Trainer` class.

Start reading at `worker.py`, which is the main function of its ranks.
"""
