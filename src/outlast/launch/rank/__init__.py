"""The code that runs inside a rank, before and after the user's program or the built-in trainer.

Start reading at `main.py`, and then `script_rank.py`.
"""
