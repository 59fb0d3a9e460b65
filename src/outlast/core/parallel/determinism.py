"""Detects operations that have no deterministic GPU kernel.

An error would end the user's loop, so torch only warns of them, unless the user requires determinism. That warning is
the only sign that the run isn't reproducible, which is why `warnings.showwarning` is wrapped.
"""

import os
import re
import warnings
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch

from outlast.utils.patching import assigned

ALL_KERNELS_ALLOWED = "deterministic kernels are turned off"
FLASH_ATTENTION_VARIABLE = "FLASH_ATTENTION_DETERMINISTIC"
"""The environment variable with which transformers requests FlashAttention's deterministic backward pass."""
_FLASH_ATTENTION_ERROR = re.compile(r"deterministic backward not supported|not support deterministic", re.IGNORECASE)
_NO_KERNEL = re.compile(
    r"^(.+?) (?:does not have a deterministic implementation|defaults to a non-deterministic algorithm)", re.MULTILINE
)

_found: list[str] = []


def record_warnings(stack: ExitStack) -> None:
    """Keep torch's warnings for `nondeterministic_operation` instead of showing them, until `stack` closes."""
    stack.enter_context(assigned(warnings, "showwarning", partial(_record_warning, warnings.showwarning)))
    stack.callback(_found.clear)
    watch_warnings()


def nondeterministic_operation() -> str:
    """Return the first operation without a deterministic kernel that has run in `deterministic_kernels`, or ""."""
    return _found[0] if _found else ""


def record_operation(name: str) -> None:
    """Record that an operation without a deterministic kernel is in use."""
    if not _found:
        _found.append(name)


def is_flash_attention_error(error: BaseException) -> bool:
    """Return whether FlashAttention raised `error` because it has no deterministic kernel for its inputs or GPU."""
    return isinstance(error, RuntimeError | AssertionError) and bool(_FLASH_ATTENTION_ERROR.search(str(error)))


def watch_warnings() -> None:
    """Put torch's warnings of nondeterministic operations ahead of any filter by which the program hides them."""
    if torch.is_deterministic_algorithms_warn_only_enabled():
        first = warnings.filters[0][1] if warnings.filters else None
        if getattr(first, "pattern", None) != _NO_KERNEL.pattern:  # each new filter makes all warnings repeat
            warnings.filterwarnings("default", _NO_KERNEL.pattern, UserWarning)


def nondeterminism_message(error: BaseException) -> str:
    """Return an explanation if `error` was raised because an operation has no deterministic kernel, else ""."""
    if is_flash_attention_error(error) and os.environ.get(FLASH_ATTENTION_VARIABLE) == "1":
        return (
            f"FlashAttention has no deterministic kernel here ({str(error).strip()}), but outlast requests one by "
            f"default: to train without it, set the environment variable {FLASH_ATTENTION_VARIABLE}=0"
        )
    found = _NO_KERNEL.search(str(error)) if isinstance(error, RuntimeError) else None
    if not found:
        return ""
    return (
        f"{found[1].strip()} has no deterministic kernel, but determinism was requested: replace the operation, or "
        "remove the request (deterministic=True, --training.deterministic or torch.use_deterministic_algorithms)"
    )


def _record_warning(show: Any, message: Warning | str, *args: Any, **kwargs: Any) -> None:
    if found := _NO_KERNEL.search(str(message)):
        record_operation(found[1].strip())
    else:
        show(message, *args, **kwargs)
