"""Authenticated and encrypted TCP connections between the hosts of a job. Imports no torch.

Start with `connections.py`, which describes how a connection is opened. `listener.py` is its other end, `keys.py`
derives the certificates from the job's token, and `addresses.py` says where a process listens and is reached.
"""
