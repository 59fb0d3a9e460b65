"""The functions of bitsandbytes' CUDA library that QLoRA with a paged Adam calls. Its Python code runs unchanged.

They receive addresses, as the real ones do, so they change no version counter. bitsandbytes' CPU kernels compute.
"""

import ctypes
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor

from simgpu import managed_memory

_DTYPES = {"fp32": torch.float32, "fp16": torch.float16, "bf16": torch.bfloat16}
_CODE_SIZE = _STATE_BLOCK = _NESTED_BLOCK = 256
_DEVICE_POINTER_BIT = 1 << 55  # see csrc/device_memory.h
_ops = torch.ops.bitsandbytes


def _at(address: int, count: int, dtype: torch.dtype = torch.float32) -> Tensor:
    """Return a CPU tensor that shares the memory at an address."""
    memory = (ctypes.c_char * (count * dtype.itemsize)).from_address(address & ~_DEVICE_POINTER_BIT)
    return torch.frombuffer(memory, dtype=dtype)


def _quantize(dtype: torch.dtype, kind: str, code: int, values: int, absmax: int, out: int, block: int, n: int) -> None:
    if kind:
        packed, scales = _ops.quantize_4bit(_at(values, n, dtype), block, kind, torch.uint8)
    else:
        packed, scales = _ops.quantize_blockwise(_at(values, n, dtype), _at(code, _CODE_SIZE), block)
    _at(out, packed.numel(), torch.uint8).copy_(packed.flatten())
    _at(absmax, scales.numel()).copy_(scales)


def _dequantize(
    dtype: torch.dtype, kind: str, code: int, packed: int, absmax: int, out: int, block: int, n: int, stream: int
) -> None:
    scales = _at(absmax, -(-n // block))
    if kind:
        values = _ops.dequantize_4bit(_at(packed, n // 2, torch.uint8), scales, block, kind, [1, n], dtype)
    else:
        values = _ops.dequantize_blockwise(_at(packed, n, torch.uint8), scales, _at(code, _CODE_SIZE), block, dtype)
    _at(out, n, dtype).copy_(values.flatten())


def _gemm(dtype: torch.dtype, *args: Any) -> None:
    inputs, packed, absmax, nested, code, offset, out, bias, m, n, k, block, kind, stream = args
    scales, weight = torch.empty(n * k // block, device="cpu"), torch.empty(n, k, dtype=dtype, device="cpu")
    if nested:
        _dequantize(scales.dtype, "", code, nested, absmax, scales.data_ptr(), _NESTED_BLOCK, len(scales), stream)
        absmax = scales.add_(_at(offset, 1)).data_ptr()
    _dequantize(dtype, "fp4" if kind == 1 else "nf4", 0, packed, absmax, weight.data_ptr(), block, n * k, stream)
    result = torch.nn.functional.linear(_at(inputs, m * k, dtype).view(m, k), weight, bias and _at(bias, n, dtype))
    _at(out, m * n, dtype).copy_(result.flatten())


def _adam_8bit(dtype: torch.dtype, param: int, grad: int, *args: Any) -> None:
    (*options, code1, code2, absmax1, absmax2, decay, scale, skips, n) = args[2:]
    states = [_at(address, n, torch.uint8) for address in args[:2]]
    scales = [_at(address, -(-n // _STATE_BLOCK)) for address in (absmax1, absmax2)]
    tensors, codes = (_at(grad, n, dtype), _at(param, n, dtype), *states), [_at(c, _CODE_SIZE) for c in (code1, code2)]
    _ops.optimizer_update_8bit_blockwise("adam", *tensors, *options, *codes, *scales, decay, scale, skips)
    for state in states:
        managed_memory.finish_write(state)


def _adam_32bit(dtype: torch.dtype, grad: int, param: int, *args: Any) -> None:
    *options, n = args[3:]
    states = [_at(address, n) for address in args[:2]]
    _ops.optimizer_update_32bit("adam", _at(grad, n, dtype), _at(param, n, dtype), *states, None, *options)
    for state in states:
        managed_memory.finish_write(state)


def _fill(dtype: torch.dtype, address: int, unused: None, value: float, n: int) -> None:
    managed_memory.finish_write(_at(address, n, dtype).fill_(value))


def _prefetch(address: int, num_bytes: int, device: int) -> None:
    assert _at(address, num_bytes, torch.uint8).is_pinned(), "CUDA error: invalid argument"


def _native(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return a function that takes ctypes' values, and ignores autograd and autocast."""

    def call(*args: Any) -> Any:
        with torch.no_grad(), torch.autocast("cpu", enabled=False):
            return function(*(getattr(arg, "value", arg) for arg in args))

    return call


def install() -> None:
    """Add the functions to the library that bitsandbytes has loaded. With a CUDA build, they replace its own."""
    from bitsandbytes.cextension import lib

    functions: dict[str, Callable[..., Any]] = {
        "cget_managed_ptr": managed_memory.allocate,
        "cprefetch": _prefetch,
        "cfill_fp32": partial(_fill, torch.float32),
        "cfill_uint8": partial(_fill, torch.uint8),
    }
    for name, dtype in _DTYPES.items():
        functions[f"cgemm_4bit_{name}"] = partial(_gemm, dtype)
        functions[f"cadam_8bit_blockwise_grad_{name}"] = partial(_adam_8bit, dtype)
        functions[f"cadam32bit_grad_{name}"] = partial(_adam_32bit, dtype)
        for kind in ("", "fp4", "nf4"):
            suffix = f"{name}_{kind}" if kind else name
            functions[f"cquantize_blockwise_{suffix}"] = partial(_quantize, dtype, kind)
            functions[f"cdequantize_blockwise_{suffix}"] = partial(_dequantize, dtype, kind)
    vars(lib).update({name: _native(function) for name, function in functions.items()})
