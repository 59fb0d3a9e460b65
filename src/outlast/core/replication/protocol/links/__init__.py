"""The network between the groups: how it is measured, and who takes part in a step because of it.

Start reading at `participation.py`, which chooses the groups by the step times that `step_time.py` estimates from
their measurements (`measurements.py`). `absence.py` is what a group does while it is left out.
"""
