"""Reproducible arithmetic: fixed-point conversion, RNG seeding and tensor hashes.

Start reading at `rng.py` for the seeds, and at `fixed_point.py` for the arithmetic.
"""
