"""Copies checkpoints between a run directory and its store. Start reading at `store_sync.py`."""
