"""The training state: capturing and restoring a user's models, optimizers and other objects.

Start reading at `stateful_objects.py`. `tracking/` finds the values outside any `state_dict()`, and `fingerprint/`
tells runs apart.
"""
