"""File operations on a bucket or a directory, with their timeouts, retries and the drivers' peculiarities.

Nothing here knows what a run stores. Start reading at `remote_fs.py`. `driver_isolation.py` says in which process a
driver runs.
"""
