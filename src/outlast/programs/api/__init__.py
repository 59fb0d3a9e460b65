"""`outlast.run`, for custom training loops.

This folder has what a script sees: `run.py` takes its arguments, `training_run.py` is the object that it gets, and
`step.py` and `epochs.py` are what it iterates over. Start reading there. The work behind those is divided as follows:

- `steps/` opens, updates and commits each step.
- `microbatches/` yields a step's microbatches, and collects their losses.
- `state/` presents the script's objects to the engine, as a training state.
- `resume/` decides whether this program continues a stored run, and verifies that.
- `checks/` warns of or rejects a script that would go wrong.
- `adapters/` covers what a loop may use besides, such as Accelerate or Weights & Biases.
"""
