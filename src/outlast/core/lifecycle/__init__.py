"""The life of a run outside its steps. `ending.py` answers what happens when a run ends.

In reading order:

- `effects.py`: the requests for I/O that the generators below yield.
- `takeover.py`: the rule by which one group does a job for all, and another takes over if it is lost.
- `ending.py`: the stages of the end, from the last checkpoint to the launcher's exit code.
- `outcome.py`: the exit code of a rank that leaves its training loop.
- `last_checkpoint.py`: performs the effects that save and upload a run's last checkpoint.

Only the last one does I/O. `config/context/rank_plan.py` has what a rank is told at its start.
"""
