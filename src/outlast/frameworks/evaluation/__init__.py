"""Divides the batches of a framework's evaluation among the groups. Start reading at `divider.py`."""
