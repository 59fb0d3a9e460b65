"""Folding through the Triton kernels: `TRITON_INTERPRET=1 python interpreted_folding.py TRITON_DIR ENCODING…`.

The scenarios are those that `scripts/gpu` runs on a GPU, with the named encodings of the sums. Here CPU tensors are
routed to the kernels instead.
"""

import importlib
import struct
import sys
import threading
from collections import Counter
from unittest.mock import patch

from paths import ROOT
from torch import Tensor

from outlast.core.gradients.numerics import fixed_point


def assert_disjoint(a: Tensor, b: Tensor) -> None:
    """Assert that a kernel's input and output don't overlap: unlike the interpreter, a GPU runs blocks in any order."""
    assert a.is_contiguous() and b.is_contiguous()
    assert a.data_ptr() + a.nbytes <= b.data_ptr() or b.data_ptr() + b.nbytes <= a.data_ptr()


def main() -> None:
    """Assert that each scenario gives the means of eager accumulation after the backward pass."""
    sys.path += [sys.argv[1], str(ROOT)]
    scenarios, kernels = importlib.import_module("bench.gpu.gradient_sums"), fixed_point.triton_kernels()
    assert kernels
    lock, launches = threading.Lock(), Counter[str]()  # the interpreter isn't thread-safe

    def add(total: Tensor, grad: Tensor, peak: Tensor, factor: float, bits: int, first: bool) -> None:
        assert_disjoint(total, grad)
        assert peak == 0
        with lock:
            kernels.add(total, grad, peak[0], factor * 2.0**bits, first)
            launches["add"] += 1

    def mean(total: Tensor, out: Tensor, factor: float) -> None:
        assert_disjoint(total, out)
        with lock:
            kernels.mean(total, out, struct.unpack("<q", struct.pack("<d", factor))[0])
            launches["mean"] += 1

    cases = {encoding.name: (dtype, units, encoding) for dtype, units, encoding in scenarios.CASES}
    for dtype, units, encoding in (cases[name] for name in sys.argv[2:]):
        expected = scenarios.mean_alone("cpu", dtype, units, folds=False)
        with patch.multiple(fixed_point, add=add, mean=mean, add_eager=None, mean_eager=None):
            for scenario, means in scenarios.folded_means("cpu", dtype, units, encoding).items():
                assert all(each.equal(expected) for each in means), f"{scenario} with {encoding.name}"
    assert launches["add"] and launches["mean"]


if __name__ == "__main__":
    main()
