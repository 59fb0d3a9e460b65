"""The step protocol between replica groups, as state machines and pure functions without I/O.

Start reading at `replica.py`, and then `state_machine.py` and `quorum.py`.
"""
