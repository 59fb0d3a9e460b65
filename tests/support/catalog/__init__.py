"""Trains every model, adapter, trainer, optimizer, scheduler and callback that the installed libraries list.

`kinds.py` names the catalogs, `trial.py` runs one entry in several ways, and `verdict.py` judges those runs.
"""
