"""Comparison of the Triton kernels with eager PyTorch: `TRITON_INTERPRET=1 python interpreted.py TRITON_DIR`.

This needs a separate process, because kernels imported in interpreter mode can't run on a GPU.
"""

import struct
import sys

import torch
from torch import Tensor

from outlast.core.gradients.numerics import fixed_point, tensor_hash
from outlast.core.gradients.numerics.fixed_point_ranges import DEFAULT_LIMIT

BITS = 48
LIMIT = 2.0**DEFAULT_LIMIT
SIZE = 2500


def gradient(dtype: torch.dtype) -> Tensor:
    """Return a gradient with elements of all magnitudes, including rounding ties and the limits of the range."""
    g = torch.randn(SIZE) * 10 ** (-16 * torch.rand(SIZE))
    edge_cases = [LIMIT, -LIMIT, 0.5 * 2.0**-BITS, -1.5 * 2.0**-BITS, 2.5 * 2.0**-BITS, 0.0, -0.0, 1e-44]
    g[: len(edge_cases)] = torch.tensor(edge_cases)
    return g.to(dtype)


def main() -> None:
    """Assert that each kernel matches its eager implementation bitwise."""
    sys.path.append(sys.argv[1])
    kernels = fixed_point.triton_kernels()
    assert kernels
    for dtype in (torch.float32, torch.bfloat16, torch.float16):
        totals = torch.full((2, SIZE), 7)
        for first, factor in ((True, 1.0), (False, 1.0), (False, 0.3)):
            g, peak = gradient(dtype), torch.zeros(())
            fixed_point.add_eager(totals[0], g, factor, BITS, first)
            kernels.add(totals[1], g, peak, factor * 2.0**BITS, first)
            assert totals[0].equal(totals[1]) and peak == LIMIT, f"sums of {dtype}"
        means = torch.empty(2, SIZE)
        fixed_point.mean_eager(totals[0], means[0], factor := 2.0**-BITS / 1234.5)
        kernels.mean(totals[1], means[1], struct.unpack("<q", struct.pack("<d", factor))[0])
        assert means[0].equal(means[1]), "means"
    for value in (float("nan"), float("inf"), -float("inf"), LIMIT + 1, -LIMIT - 1):
        for position in (0, 1500, SIZE - 1):
            g, peak = torch.ones(SIZE), torch.zeros(())
            g[position] = value
            kernels.add(torch.zeros(SIZE, dtype=torch.int64), g, peak, 2.0**BITS, False)
            assert repr(float(peak)) == repr(abs(value)), f"{value} at {position}"
    words = torch.randint(-(2**63), 2**63 - 1, (SIZE,))
    assert kernels.mix(words, tensor_hash.MULTIPLIERS).equal(tensor_hash.mix_eager(words)), "hashes"
    rows, first = words.view(2, -1), 2**33
    assert kernels.mix(rows, tensor_hash.MULTIPLIERS, first).equal(tensor_hash.mix_eager(rows, first)), "hashes of rows"


if __name__ == "__main__":
    main()
