"""Exact gradient accumulation, the all-reduce between groups, and the built-in optimizers."""
