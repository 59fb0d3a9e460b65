"""Compilation of the Triton kernels for real GPUs: `python compiled.py TRITON_DIR`.

Triton's interpreter accepts much that its compiler rejects. No GPU is needed, because nothing is launched.
"""

# pyright: reportMissingImports=false
import re
import sys
from types import SimpleNamespace
from typing import Any

import torch

from outlast.core.gradients.numerics import fixed_point, tensor_hash

CAPABILITIES = (80, 90)
"""The compute capabilities of an A100 and an H100."""


def main() -> None:
    """Compile the kernels with realistic arguments, and check the generated PTX."""
    sys.path.append(sys.argv[1])
    import triton
    from triton.backends.compiler import GPUTarget

    made = list[Any]()
    triton.JITFunction.__getitem__ = lambda fn, at: lambda *args, **more: made.append(fn.warmup(*args, grid=at, **more))
    for capability in CAPABILITIES:
        driver = SimpleNamespace(
            get_current_target=lambda c=capability: GPUTarget("cuda", c, 32),
            get_current_device=lambda c=capability: c,
            get_current_stream=lambda device: 0,
        )
        triton.runtime.driver.set_active(driver)
        kernels = fixed_point.triton_kernels()
        assert kernels
        for size, dtype in ((4096, torch.float32), (1, torch.bfloat16)):  # Triton specializes an argument of 1.
            total, peak = torch.zeros(size, dtype=torch.int64), torch.zeros(())
            for first in (True, False):
                kernels.add(total, torch.zeros(size, dtype=dtype), peak, 2.0**48, first)
            assert made[-1] is made[-2], "a step's second microbatch needs no new kernel"
            kernels.mean(total, torch.zeros(size), 0x3C5A_0000_0000_0001)
            assert "cvt.rn.f32.f64" in made[-1].asm["ptx"], "a mean is rounded to the nearest, as on a CPU"
            kernels.mix(total, tensor_hash.MULTIPLIERS)
            kernels.mix(total.repeat(2, 1), tensor_hash.MULTIPLIERS, 2**33)
    for kernel in made:
        assert kernel.asm["cubin"] and not re.search(r"\.(approx|ftz)\b", kernel.asm["ptx"]), kernel.name


if __name__ == "__main__":
    main()
