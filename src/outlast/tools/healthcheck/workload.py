"""The repeated computations and the memory test that run on each core or GPU."""

import time
from collections import Counter
from collections.abc import Callable, Mapping
from functools import partial

import torch
import xxhash
from torch import Tensor

from outlast.core.gradients.numerics.probe import numerics_probe
from outlast.core.gradients.numerics.tensor_hash import digest_input
from outlast.tools.healthcheck.results import MemoryResult

BLOCK = 1 << 24
"""The number of bytes that the memory test allocates at a time."""
ROW = {"cpu": 1 << 20, "cuda": BLOCK}
"""The number of bytes written and compared at a time. On a CPU this fits in cache, so memory is read only once."""


def make_workloads(device: torch.device, size: int) -> dict[str, Callable[[], str]]:
    """Return typical training computations for testing a device, by name. Each returns a hash of its result.

    Args:
        device: The device to test.
        size: The number of rows and columns of the multiplied matrices.
    """
    # bf16 takes seconds on many CPUs
    types = (torch.float32, torch.bfloat16) if device.type == "cuda" else (torch.float32,)
    out: dict[str, Callable[[], str]] = {
        "training steps in float32": partial(numerics_probe, device, False),
        "training steps in bfloat16": partial(numerics_probe, device, True),
    }
    generator = torch.Generator().manual_seed(1)
    a, b = (torch.randn(size, size, generator=generator).to(device) for _ in range(2))
    for dtype in types:
        out[f"matrix products in {str(dtype).removeprefix('torch.')}"] = partial(_product, a.to(dtype), b.to(dtype))
    return out


def _product(a: Tensor, b: Tensor) -> str:
    return xxhash.xxh3_64_hexdigest(digest_input(torch.mm(a, b.T)))  # as in a linear layer


def repeat_workloads(workloads: Mapping[str, Callable[[], str]], seconds: float) -> dict[str, Counter[str]]:
    """Run each test computation repeatedly, and count how often each result hash occurs.

    Each gets an equal share of the time, and runs at least twice.
    """
    hashes = {name: Counter[str]() for name in workloads}
    spent_s = dict.fromkeys(workloads, 0.0)
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline or min(results.total() for results in hashes.values()) < 2:
        name = min(workloads, key=lambda name: (hashes[name].total() >= 2, spent_s[name]))
        began = time.monotonic()
        hashes[name][workloads[name]()] += 1
        spent_s[name] += time.monotonic() - began
    return hashes


def check_memory(device: torch.device, num_bytes: int, seconds: float) -> MemoryResult:
    """Test a device's memory by filling it with a pattern, then repeatedly verifying and inverting the pattern.

    Args:
        device: The device whose memory is tested.
        num_bytes: The maximum to allocate. Allocation stops early if it fails or has used most of the time.
        seconds: The approximate duration.
    """
    began = time.monotonic()
    size = ROW[device.type]
    generator = torch.Generator().manual_seed(2)
    pattern = torch.randint(-(2**63), 2**63 - 1, (size // 8,), generator=generator).to(device)
    expected = torch.empty_like(pattern)
    rows = list[Tensor]()
    corrupt_rows = set[int]()
    while len(rows) * size + BLOCK <= num_bytes and (not rows or time.monotonic() < began + 0.6 * seconds):
        try:
            block = torch.empty(BLOCK // size, size // 8, dtype=torch.int64, device=device)
        except RuntimeError:
            break
        for row in block:
            torch.bitwise_xor(pattern, len(rows), out=row)  # unique rows also reveal addressing faults
            rows.append(row)
    memory = MemoryResult(len(rows) * size)
    while rows and (not memory.num_passes or time.monotonic() < began + seconds):
        for number, row in enumerate(rows):
            torch.bitwise_xor(pattern, number, out=expected)
            if not torch.equal(row, expected):
                corrupt_rows.add(number)
            torch.bitwise_not(expected, out=row)
        pattern.bitwise_not_()
        memory.num_passes += 1
    memory.wrong_bytes = len(corrupt_rows) * size
    return memory
