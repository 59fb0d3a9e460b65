"""Workarounds that let torchtitan 0.3 to 0.5 train on CPUs over Gloo. Import this module in a config's module.

Only kernels and device queries are replaced. The attention masks are torchtitan's, which context parallelism needs.
"""

import sys
from importlib import import_module
from importlib.metadata import version
from types import SimpleNamespace
from typing import Any

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import Tensor
from torch.distributed.fsdp import FSDPModule
from torch.nn.attention.flex_attention import create_mask
from torchtitan.tools import utils

IS_03 = version("torchtitan").startswith("0.3")
SINCE_05 = not version("torchtitan").startswith(("0.3", "0.4"))
GPU_ANSWERS = {
    "get_device_name": "CPU",
    "get_device_properties": SimpleNamespace(total_memory=1 << 34),
    "memory_stats": {},
    "current_device": 0,
    "reset_peak_memory_stats": None,
    "empty_cache": None,
}


class CpuModule:
    """`torch.cpu`, with answers to the queries that only GPUs have."""

    def __getattr__(self, name: str) -> Any:
        return (lambda *_: GPU_ANSWERS[name]) if name in GPU_ANSWERS else getattr(torch.cpu, name)


def dense_attention(q: Tensor, k: Tensor, v: Tensor, *, block_mask: Any, **options: Any) -> tuple[Tensor, None]:
    """Apply a flex attention mask with the dense kernel, since flex attention has no backward pass on a CPU."""
    assert options.get("score_mod") is None
    mask = create_mask(block_mask.mask_mod, len(q), 1, q.shape[2], k.shape[2], "cpu")
    return F.scaled_dot_product_attention(q, k, v, mask, scale=options["scale"], enable_gqa=options["enable_gqa"]), None


def set_divide_factor(module: FSDPModule, factor: float, original: Any = FSDPModule.set_gradient_divide_factor) -> None:
    """Divide outside the collective, since Gloo has no PREMUL_SUM."""
    original(module, factor)
    module.set_force_sum_reduction_for_comms(True)


def uneven_all_to_all(outputs: list[Tensor], inputs: list[Tensor], group: Any = None) -> None:
    """Exchange tensors of different sizes, which Gloo's `all_to_all` rejects."""
    sizes = [output.numel() for output in outputs]
    received, sent = outputs[0].new_empty(sum(sizes)), torch.cat([tensor.flatten() for tensor in inputs])
    dist.all_to_all_single(received, sent, sizes, [tensor.numel() for tensor in inputs], group)
    for output, part in zip(outputs, received.split(sizes), strict=True):
        output.copy_(part.view_as(output))


def replace_everywhere(name: str, value: Any) -> None:
    """Replace a name in torchtitan's `utils`, and in those of its modules that have already imported it from there."""
    original = getattr(utils, name)
    for module_name, module in [*sys.modules.items()]:
        if module_name.startswith("torchtitan.") and vars(module).get(name) is original:
            setattr(module, name, value)


replace_everywhere("device_type", "cpu")
replace_everywhere("device_module", CpuModule())
replace_everywhere("get_local_device", lambda: torch.device("cpu"))
torch.compiler.set_stance("force_eager")  # compiling for a CPU is slow, and needs a C++ compiler
FSDPModule.set_gradient_divide_factor = set_divide_factor
if not IS_03:
    dist.all_to_all = uneven_all_to_all
import_module("torchtitan.distributed.utils").set_pg_timeouts = lambda **_: dist.barrier()
attention = import_module("torchtitan.models.common.attention")
FLEX_ATTENTION = getattr(attention, "FlexAttention" if IS_03 else "FlexInnerAttention")
FLEX_ATTENTION.compiled_flex_attn = staticmethod(dense_attention)
