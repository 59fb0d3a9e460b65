"""The commands that manage runs from any machine: `outlast ls`, `status`, `logs`, `stop` and `rm`. None imports torch.

Start reading at `report.py`. `outlast download` uses `store_listing.py` too.
"""
