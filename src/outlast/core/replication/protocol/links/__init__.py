"""The network between the groups: how it is measured, and who takes part in a step because of it.

Start reading at `participation.py`, which chooses the groups by the step times that `step_time.py` estimates from
their measurements (`measurements.py`). `absence.py` is what a group does while it is left out.

Groups that are left out probe each other too, or they could never replace a slow group that happens to have the state.
They don't take over from groups that are merely busy. One that follows the updates skips the last one, so that it never
leads the end of the run.
"""
