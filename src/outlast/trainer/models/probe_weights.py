"""A fixed weight pattern on which replica groups can compare their gradients, regardless of their training state."""

from collections.abc import Iterator
from contextlib import contextmanager

import torch
from torch import nn

from outlast.parallel.parallelize import local


@contextmanager
def use_probe_weights(model: nn.Module) -> Iterator[None]:
    """Temporarily overwrite a model's parameters with a fixed pattern, and restore them on exit.

    Replica groups can then compare their gradients on equal weights, regardless of their training state.
    """
    parts = [local(p.detach()) for p in model.parameters() if p.is_floating_point()]
    originals = [part.to("cpu", copy=True) for part in parts]
    # At most 1/32 in magnitude, and exact on any device.
    pattern = (torch.arange(_PERIOD) * 40503 % _PERIOD - _PERIOD // 2) * 2.0**-20
    try:
        for part in parts:
            if part.dim() < 2:
                part.fill_(1.0)
                continue
            device_pattern, flat = pattern.to(part.device, part.dtype), torch.empty_like(part).reshape(-1)
            num_tiled = flat.numel() // _PERIOD * _PERIOD
            flat[:num_tiled].view(-1, _PERIOD).copy_(device_pattern)
            flat[num_tiled:].copy_(device_pattern[: flat.numel() - num_tiled])
            part.copy_(flat.view_as(part))
        yield
    finally:
        for part, original in zip(parts, originals, strict=True):
            part.copy_(original)


_PERIOD = 65521
"""Period of the fixed weight pattern; a prime, so that no two rows of a matrix are equal."""
