"""Benchmarks of training under faults."""
