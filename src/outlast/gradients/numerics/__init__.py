"""Reproducible arithmetic: fixed-point conversion, RNG seeding and tensor hashes."""
