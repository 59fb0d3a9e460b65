"""Benchmarks of what outlast costs when nothing fails, beside plain PyTorch and DDP."""
