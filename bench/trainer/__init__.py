"""Benchmarks of the built-in trainer."""
