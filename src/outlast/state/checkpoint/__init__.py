"""Writing, loading and synchronizing checkpoints."""
