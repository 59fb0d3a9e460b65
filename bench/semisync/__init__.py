"""Benchmarks of semi-synchronous training."""
