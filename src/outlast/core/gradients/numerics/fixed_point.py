"""Conversion of gradients to and from the int64 fixed-point format in which they are summed exactly.

On a GPU each conversion is a Triton kernel that makes one pass over memory; without Triton, eager PyTorch gives bitwise
identical results. There both are custom operators, so that a `TorchDispatchMode` sees what they read and write.
"""

import struct
import subprocess
from collections.abc import Sequence
from functools import cache
from types import ModuleType

import numpy as np
import torch
from torch import Tensor

from outlast.core.parallel import first_line
from outlast.utils.messages.log import STDERR, logger
from outlast.utils.messages.startup_notices import StartupNotice

_CHUNK = {"cpu": 1 << 18}  # elements converted at a time, few enough to stay in cache
_ACCELERATOR_CHUNK = 1 << 24

torch.library.define(
    "outlast::add_to_grid", "(Tensor(a!) total, Tensor grad, Tensor(b!) peak, float factor, int bits, bool first) -> ()"
)
torch.library.define("outlast::mean_of_grid", "(Tensor total, Tensor(a!) mean, float factor) -> ()")


@cache
def triton_kernels() -> ModuleType | None:
    """Return the `triton_kernels` module if Triton works on this host; otherwise warn once and return None.

    Triton ships with PyTorch for GPUs, but builds its launchers with a C compiler and the Python headers, which many
    containers lack.
    """
    try:
        from outlast.core.gradients.numerics import triton_kernels as kernels

        kernels.load_driver()
    except (ImportError, OSError, RuntimeError, AssertionError, subprocess.CalledProcessError) as e:
        message = (
            f"outlast: Triton can't run here ({first_line(e)}): falling back to eager PyTorch to sum and hash "
            "gradients, which is bitwise identical but slower; for full speed install triton, a C compiler and the "
            "Python headers"
        )
        logger.warning(StartupNotice("no_triton", message), extra=STDERR)
        return None
    return kernels


def add(total: Tensor, grad: Tensor, peak: Tensor, factor: float, bits: int, first: bool) -> None:
    """Add one parameter's gradient to its fixed-point sum. An element becomes `round(grad * factor * 2**bits)`.

    A sum is invalid once an element has exceeded its range, which the caller can detect from `peak`.

    Args:
        total: The flat int64 sum.
        grad: The flat gradient, in any floating-point dtype.
        peak: A vector of one zero on entry. Receives the gradient's largest magnitude, or NaN if it contains a NaN.
        factor: A multiplier, applied in float32 (in float64 for a float64 gradient).
        bits: The number of fractional bits.
        first: Whether to overwrite the sum instead of adding to it.
    """
    if not grad.numel():
        return
    if peak.device.type != "cpu":
        torch.ops.outlast.add_to_grid.default(total, grad, peak[0], factor, bits, first)
    else:  # same result, with fewer operator calls
        lowest, highest = grad.aminmax()
        peak.numpy()[0] = max(-lowest.item(), highest.item())  # both are NaN if any element is
        add_eager(total, grad, factor, bits, first)


def add_bucket(
    total: Tensor, grad: Tensor, sizes: Sequence[int], peaks: Tensor, factor: float, bits: Sequence[int], first: bool
) -> None:
    """Add the concatenated gradients of small CPU parameters, bitwise as `add` does, in a few operator calls.

    `sizes` has each parameter's number of elements, which must be positive. See `add` for the other arguments.
    """
    if not (_fits_float32(factor, min(bits)) and _fits_float32(factor, max(bits))):
        for i, (sums, part) in enumerate(zip(total.split([*sizes]), grad.split([*sizes]), strict=True)):
            add(sums, part, peaks[i : i + 1], factor, bits[i], first)
        return
    grad = grad.to(torch.promote_types(grad.dtype, torch.float32))
    counts = np.array(sizes)
    magnitudes = grad.abs().numpy()
    peaks.copy_(torch.from_numpy(np.maximum.reduceat(magnitudes, counts.cumsum() - counts)))
    scales = np.ldexp(float(factor), bits).astype(magnitudes.dtype).repeat(counts)
    _add_rounded(total, torch.from_numpy(scales).mul_(grad).round_(), first)


def mean(total: Tensor, out: Tensor, factor: float | Tensor) -> None:
    """Write the fixed-point sums, multiplied by `factor` in float64, to the floating-point tensor `out`.

    For a bucket of small parameters, `factor` is a float64 tensor with one value per element.
    """
    if isinstance(factor, Tensor):
        out.copy_(total.double().mul_(factor))
    elif total.is_cpu:  # same result, without the cost of dispatching a custom operator
        mean_eager(total, out, factor)
    else:
        torch.ops.outlast.mean_of_grid.default(total, out, factor)


def add_eager(total: Tensor, grad: Tensor, factor: float, bits: int, first: bool) -> None:
    """Round one gradient to fixed point and add it to its int64 sum, without Triton. See `add`."""
    size = _CHUNK.get(total.device.type, _ACCELERATOR_CHUNK)
    dtype = torch.promote_types(grad.dtype, torch.float32)
    if total.numel() <= size:  # for a small tensor, splitting and buffers would cost more than the arithmetic
        _add_rounded(total, _scale_and_round(grad.to(dtype), factor, bits), first)
        return
    floats = grad.new_empty(size, dtype=dtype)
    for chunk, g in zip(total.split(size), grad.split(size), strict=True):
        scaled = floats[: g.numel()]
        rounded = _scale_and_round(g if g.dtype == dtype else scaled.copy_(g), factor, bits, out=scaled)
        _add_rounded(chunk, rounded, first)


def _add_rounded(total: Tensor, rounded: Tensor, first: bool) -> None:
    """Add integers in floating point to int64 sums. NumPy converts and adds them in one pass, but on one thread."""
    if first:
        total.copy_(rounded)
    elif total.is_cpu and torch.get_num_threads() == 1:
        with np.errstate(invalid="ignore"):
            np.add(sums := total.numpy(), rounded.detach().numpy(), out=sums, dtype=np.int64, casting="unsafe")
    else:
        total.add_(rounded.long())


def _scale_and_round(grad: Tensor, factor: float, bits: int, out: Tensor | None = None) -> Tensor:
    """Return `round(grad * factor * 2**bits)` in floating point. `out` is scratch memory that may hold the result."""
    if _fits_float32(factor, bits):
        return torch.mul(grad, factor * 2.0**bits, out=out).round_()
    return torch.mul(grad, factor, out=out).double().mul_(2.0**bits).round_()


def _fits_float32(factor: float, bits: int) -> bool:
    return 2.0**-120 < abs(factor) * 2.0**bits < 2.0**120


def mean_eager(total: Tensor, out: Tensor, factor: float) -> None:
    """Write the int64 sums times `factor` to the floating-point tensor `out`, without Triton."""
    size = _CHUNK.get(total.device.type, _ACCELERATOR_CHUNK)
    if total.numel() <= size:
        out.copy_(total.double().mul_(factor))
        return
    wide = total.new_empty(size, dtype=torch.float64)
    for t, g in zip(total.split(size), out.split(size), strict=True):
        g.copy_(wide[: t.numel()].copy_(t).mul_(factor))


@torch.library.impl("outlast::add_to_grid", ("CPU", "CUDA"))
def _add(total: Tensor, grad: Tensor, peak: Tensor, factor: float, bits: int, first: bool) -> None:
    kernels = triton_kernels() if total.is_cuda else None
    if kernels and peak.dtype == torch.float32 and _fits_float32(factor, bits):
        kernels.add(total, grad.contiguous(), peak, factor * 2.0**bits, first)
    else:
        peak.copy_(torch.stack(grad.aminmax()).abs().amax())
        add_eager(total, grad, factor, bits, first)


@torch.library.impl("outlast::mean_of_grid", ("CPU", "CUDA"))
def _mean(total: Tensor, mean: Tensor, factor: float) -> None:
    kernels = triton_kernels() if total.is_cuda else None
    if kernels and total.numel() and mean.dtype == torch.float32:
        kernels.mean(total, mean, struct.unpack("<q", struct.pack("<d", factor))[0])
    else:
        mean_eager(total, mean, factor)


def _meta_kernel(*_: object) -> None:
    """Do nothing: meta tensors have no values to update."""


for _name in ("add_to_grid", "mean_of_grid"):
    torch.library.impl(f"outlast::{_name}", "Meta", _meta_kernel)
