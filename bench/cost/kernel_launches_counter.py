"""Counts launches and waits for kernel_launches.py. Importing this lets bitsandbytes run on the simulated GPU."""

import json
import math
import sys
import traceback
from collections import Counter
from collections.abc import Callable
from contextlib import AbstractContextManager
from pathlib import Path
from types import ModuleType
from typing import Any

import torch
from simgpu.library import counters, on_host_wait

_TENSORS_PER_LAUNCH = 110
_extra, _waits_in = Counter[str](), Counter[str]()


def _as_one_launch(operator: Any) -> Callable[..., Any]:
    """Return a kernel that runs an operator's PyTorch version on the CPU. Its copies don't count."""

    def kernel(*args: Any, **kwargs: Any) -> Any:
        before, _extra["depth"] = counters(), 1
        args, kwargs = torch.utils._pytree.tree_map_only(torch.Tensor, torch.Tensor.cpu, (args, kwargs))
        result = torch.utils._pytree.tree_map_only(torch.Tensor, torch.Tensor.cuda, operator(*args, **kwargs))
        _extra["launches"] += counters().kernels - before.kernels - 1
        _extra["waits"] += counters().thread_host_waits - before.thread_host_waits
        _extra["depth"] = 0
        return result

    return kernel


def _as_batched(operator: Any) -> Callable[..., Any]:
    """Return a kernel for a `_foreach` operator that counts as CUDA's does, instead of once for each tensor."""

    def kernel(tensors: list[torch.Tensor], *args: Any, **kwargs: Any) -> Any:
        before = counters().kernels
        result = operator.redispatch(torch.DispatchKeySet(torch.DispatchKey.CPU), tensors, *args, **kwargs)
        _extra["launches"] += counters().kernels - before - math.ceil(len(tensors) / _TENSORS_PER_LAUNCH)
        return result

    return kernel


def _count_wait() -> None:
    for frame, _ in () if _extra["depth"] else traceback.walk_stack(sys._getframe()):
        module = frame.f_globals.get("__name__", "")
        if frame.f_code.co_name == "forward":
            return
        if module.startswith("outlast.") and not module.endswith("tensor_hash"):
            _waits_in[f"{module.removeprefix('outlast.')}.{frame.f_code.co_name}"] += 1
            return


def counting() -> AbstractContextManager[None]:
    """Return a context manager in which waits are attributed to the functions of outlast."""
    return on_host_wait(_count_wait)


def record() -> None:
    """Append the totals so far to the file `counts`."""
    totals = {"launches": counters().kernels - _extra["launches"], "waits": counters().host_waits - _extra["waits"]}
    with Path("counts").open("a") as file:
        print(json.dumps(totals | {"waits_in": _waits_in}), file=file)


sys.modules["bitsandbytes.backends.cuda.ops"] = ModuleType("ops")
import bitsandbytes  # noqa: E402, F401

for _name in ("quantize_4bit", "dequantize_4bit", "quantize_blockwise", "dequantize_blockwise", "gemm_4bit"):
    _operator = getattr(torch.ops.bitsandbytes, _name).default
    torch.library.register_kernel(_operator, "cuda", _as_one_launch(_operator))
_aten = torch.library.Library("aten", "IMPL")
for _operator in (
    torch.ops.aten._foreach_norm.Scalar,
    torch.ops.aten._foreach_mul_.Scalar,
    torch.ops.aten._foreach_mul_.Tensor,
):
    _aten.impl(_operator, _as_batched(_operator), "CUDA")
