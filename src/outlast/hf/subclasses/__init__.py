"""Support for the subclasses of `Trainer` in TRL and sentence-transformers, neither of which is imported.

Start reading at `trl.py`.
"""
