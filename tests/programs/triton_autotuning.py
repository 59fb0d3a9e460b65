"""`python triton_autotuning.py TRITON_DIR`: check the choices of Triton's autotuner, in its interpreter."""

import sys

sys.path.append(sys.argv[1])

import torch
import triton
import triton.language as tl
from triton.runtime.errors import OutOfResources

from outlast.core.parallel.kernel_selection import deterministic_kernels


def fit(arguments):
    if arguments["block"] > 16:
        raise OutOfResources(arguments["block"], 16, "shared memory")


def chosen_block(timings, has_disk_cache=False):
    """Return the block size that a new kernel chooses, if 32 is too large, and 16 and 8 take these times."""
    times, configs = iter(timings), [triton.Config({"block": size}, pre_hook=fit) for size in (32, 16, 8)]

    @triton.autotune(configs, key=[], do_bench=lambda launch, quantiles: launch() or [next(times)] * 3)
    @triton.jit
    def kernel(out, block: tl.constexpr):
        tl.store(out, block)

    kernel.cache_results = has_disk_cache
    kernel[(1,)](out := torch.zeros(1, dtype=torch.int32))
    return out.item()


with deterministic_kernels(is_required=False):
    assert [chosen_block([1, 2]), chosen_block([2, 1]), chosen_block([2, 1], True)] == [16, 16, 16]
assert [chosen_block([1, 2]), chosen_block([2, 1])] == [16, 8]
