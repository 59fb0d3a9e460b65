"""Writing, loading and deleting checkpoints. Start reading at `manager.py`, or at `retention.py` for which are kept."""
