"""Reading and writing files safely, also if several hosts share a directory. Imports no torch.

Start reading at `atomic_fs.py`. `exclusive_creation.py` and `owner_death.py` are how a process claims something.
"""
