"""Runs `outlast check OPTIONS` with a simulated fault: the last core flips a bit in every other matrix product."""

import itertools
import os
import sys

import torch

from outlast.cli import main

FAULTY_CORE = max(os.sched_getaffinity(0))
product, calls = torch.mm, itertools.count()


def faulty_mm(a: torch.Tensor, b: torch.Tensor) -> torch.Tensor:
    """Compute `torch.mm`, with the bit flip on the faulty core."""
    out = product(a, b)
    if os.sched_getaffinity(0) == {FAULTY_CORE} and next(calls) % 2:
        out.view(torch.int32)[3, 5] ^= 1 << 20
    return out


torch.mm = faulty_mm
sys.exit(main(["check", *sys.argv[1:]]))
