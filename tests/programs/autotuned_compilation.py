"""Real Triton announces its compilations and timings: `python autotuned_compilation.py TRITON_DIR`."""

# pyright: reportMissingImports=false
import math
import sys
from contextlib import suppress
from types import SimpleNamespace

from outlast.core.replication.lighthouse.compilations import CompilationTracker

reports = list[float]()
tracker = CompilationTracker(reports.append)
sys.path.append(sys.argv[1])
import triton  # noqa: E402
import triton.language as tl  # noqa: E402
from triton.backends.compiler import GPUTarget  # noqa: E402
from triton.backends.nvidia.driver import CudaDriver  # noqa: E402


@triton.jit
def kernel(number, dtype: tl.constexpr):
    pass


target = GPUTarget("cuda", 80, 32)
triton.runtime.driver.set_active(
    SimpleNamespace(get_current_target=lambda: target, get_current_device=lambda: 0, get_current_stream=lambda _: 0)
)
assert kernel.warmup(2, tl.constexpr(tl.float32), grid=(1,)).asm["cubin"]  # Triton's own hooks fail on that argument
assert [*map(math.isinf, reports)] == [True, False], reports
with suppress(AttributeError):  # this driver can't launch anything
    CudaDriver.get_benchmarker(None)(lambda: None)
assert [*map(math.isinf, reports)] == [True, False, False], reports
