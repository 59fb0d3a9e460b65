"""Storage of a run, in its local directory and in a remote store: checkpoint files, locking and rollbacks."""
