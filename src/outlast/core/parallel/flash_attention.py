"""Requests FlashAttention's deterministic backward pass from transformers, for the layers that have one.

FlashAttention 3 and 4 raise an error for some head sizes and GPUs, which change with their releases. So each kind of
layer is tried once.
"""

import os
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import nn

from outlast.core.parallel.determinism import FLASH_ATTENTION_VARIABLE, is_flash_attention_error, record_operation
from outlast.utils.default_env import default_env_vars

_TRIAL_LENGTH = 16


@contextmanager
def deterministic_flash_attention(modules: Iterable[nn.Module]) -> Iterator[None]:
    """Context manager that sets `FLASH_ATTENTION_DETERMINISTIC=1`, unless the user has set that variable.

    If a layer of `modules` would then raise an error, the variable stays unset, and the run isn't reproducible.
    """
    if FLASH_ATTENTION_VARIABLE in os.environ:
        yield
        return
    with default_env_vars(**{FLASH_ATTENTION_VARIABLE: "1"}):
        for (implementation, head_size), layer in _flash_attention_layers(modules).items():
            if _rejects_determinism(layer, implementation, head_size):
                del os.environ[FLASH_ATTENTION_VARIABLE]
                record_operation(f"the backward pass of {implementation} with a head size of {head_size}")
                break
        yield


def _flash_attention_layers(modules: Iterable[nn.Module]) -> dict[tuple[str, int], nn.Module]:
    """Return one of transformers' attention layers for each FlashAttention implementation and head size in use."""
    layers: dict[tuple[str, int], nn.Module] = {}
    for module in modules:
        if not any(p.requires_grad for p in module.parameters()):  # such as a text encoder, which runs no backward
            continue
        for layer in module.modules():
            attributes = vars(layer)
            implementation = str(getattr(attributes.get("config"), "_attn_implementation", ""))
            if "flash" in implementation and "head_dim" in attributes and "is_causal" in attributes:
                layers.setdefault((implementation, attributes["head_dim"]), layer)
    return layers


def _rejects_determinism(layer: nn.Module, implementation: str, head_size: int) -> bool:
    """Run a layer's attention function on a short sequence, and return whether it has no deterministic kernel."""
    try:
        modeling_utils: Any = sys.modules["transformers.modeling_utils"]
        attend = modeling_utils.ALL_ATTENTION_FUNCTIONS[implementation]
        with torch.enable_grad():
            x = torch.zeros(1, 1, _TRIAL_LENGTH, head_size, dtype=torch.bfloat16, device="cuda", requires_grad=True)
            output, _ = attend(layer, x, x, x, None)
            torch.autograd.grad(output.sum(), x)
    except Exception as error:  # any other error is due to these inputs, or training will raise it too
        return is_flash_attention_error(error)
    return False
