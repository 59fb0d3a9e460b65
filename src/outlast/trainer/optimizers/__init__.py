"""The built-in trainer's optimizers and its learning rate schedule. Start reading at `optimizer.py`."""
