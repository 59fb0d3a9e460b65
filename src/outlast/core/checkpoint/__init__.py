"""Writing and loading checkpoints. Start reading at `manager.py`."""
