"""The sections of a script that get an RNG seed of their own. They are negative, unlike the microbatches' numbers."""

TAIL = -1
"""The update, which follows a loop over the microbatches."""
TOP = -2
"""The part of a step's body above that loop."""
EVALUATION = -3
"""A microbatch of `run.evaluation`, or the code that follows the last one."""
END = -4
"""The rest of the script, after the last step."""
EPOCH = -5
"""The code with which an epoch begins."""
ITEM = -6
"""An item of `step.map`."""
