"""Versions that identify the numerical behavior of outlast and its libraries, which affects the trained weights.

A run resumes, and groups train together, only if these versions match. PyTorch is compared by its full version,
including patch release and build: it guarantees identical results only within one release, and a kernel fix can change
them. `checkpoint.allow_change` overrides the check.
"""

NUMERICS = "0.1.0"
"""The version of the built-in trainer's numerics, which is independent of the package version.

Raise it if and only if the same settings, data and seed give different weights than before, for example through a
change in data order, initialization, rounding, summation order or schedule. `test_numerics_version.py` fails if that
was forgotten. Every checkpoint records the version. A run with an older one continues with a notice and a `numerics`
event, and adopts the fingerprint entries that it lacks. A run with a newer one is rejected.
"""

SCRIPT_NUMERICS = "0.6.0"
"""Like `NUMERICS`, for `outlast.run` and the integrations. Also raise it when their run fingerprint keys change."""

ARITHMETIC = 4
"""The version of how reported losses and lineage hashes are computed, which doesn't affect the weights.

It is in every `start` event; absent means 1. `outlast audit` compares those values bitwise only within one version.
Up to 3, runs on GPUs had version 1 of the digests; see `Start.digest_version`.
"""
