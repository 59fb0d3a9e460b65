"""Seeding of the global RNGs, so that a microbatch gets the same random numbers in whichever group computes it."""

import random

import numpy as np
import torch


def seed_torch(seed: int, device: torch.device) -> None:
    """Seed PyTorch's global generators for the CPU and for `device`.

    `torch.manual_seed` seeds every device type and records its caller's stack for those that aren't initialized, which
    costs a tenth of a small step's time.
    """
    torch.default_generator.manual_seed(seed)
    if device.type != "cpu":
        torch.get_device_module(device).manual_seed(seed)


def seed_all(seed: int, device: torch.device) -> None:
    """Seed the global generators of PyTorch, Python and NumPy."""
    seed_torch(seed, device)
    random.seed(seed)
    np.random.seed(seed % 2**32)
