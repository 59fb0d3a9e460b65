"""Brings a lagging group up to date, from its peers or through a bucket. Start reading at `recovery.py`."""
