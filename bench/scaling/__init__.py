"""Benchmarks of how training scales with the hosts, the state and the length of a run."""
