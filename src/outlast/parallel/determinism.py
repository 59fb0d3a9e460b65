"""Deterministic GPU kernels: the settings that select them, and the detection of operations that have none."""

import os
import re
import threading
import warnings
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import Any

import torch

from outlast.utils.patching import assigned

ALL_KERNELS_ALLOWED = "deterministic kernels are turned off"
_NO_KERNEL = re.compile(
    r"^(.+?) (?:does not have a deterministic implementation|defaults to a non-deterministic algorithm)", re.MULTILINE
)
_ATTENTION_BACKWARD = (
    "_flash_attention_backward",
    "_efficient_attention_backward",
    "_scaled_dot_product_flash_attention_backward",
    "_scaled_dot_product_efficient_attention_backward",
)
"""Operators that have a deterministic kernel, but don't use it with `warn_only=True`."""

_found: list[str] = []
_flag_lock = threading.RLock()
"""Autograd has a thread for each GPU, and torch's flag is global."""


@contextmanager
def deterministic_kernels(is_required: bool) -> Iterator[None]:
    """Context manager in which torch uses deterministic kernels. It restores torch's settings on exit.

    Args:
        is_required: Whether an operation that has none raises an error, as it also does if the program has called
            `torch.use_deterministic_algorithms(True)`. Otherwise it runs, and `nondeterministic_operation` names it.
    """
    with ExitStack() as stack:
        stack.enter_context(_variable("CUBLAS_WORKSPACE_CONFIG", os.environ.get("CUBLAS_WORKSPACE_CONFIG", ":4096:8")))
        stack.enter_context(_variable("FLASH_ATTENTION_DETERMINISTIC", "1"))  # transformers reads it for flash-attn
        stack.enter_context(assigned(torch.backends.cudnn, "benchmark", False))
        stack.enter_context(assigned(torch.backends.cudnn, "deterministic", True))
        # Nothing reads uninitialized memory, and filling it takes time.
        stack.enter_context(assigned(torch.utils.deterministic, "fill_uninitialized_memory", False))
        warn_only = not is_required and torch.get_deterministic_debug_mode() != 2
        stack.enter_context(_deterministic_algorithms(warn_only))
        if warn_only:
            _keep_attention_deterministic(stack)
            stack.enter_context(assigned(warnings, "showwarning", partial(_record_warning, warnings.showwarning)))
            stack.callback(_found.clear)
            watch_warnings()
        yield


def nondeterministic_operation() -> str:
    """Return the first operation without a deterministic kernel that has run in `deterministic_kernels`, or ""."""
    return _found[0] if _found else ""


def watch_warnings() -> None:
    """Put torch's warnings of nondeterministic operations ahead of any filter by which the program hides them."""
    if torch.is_deterministic_algorithms_warn_only_enabled():
        first = warnings.filters[0][1] if warnings.filters else None
        if getattr(first, "pattern", None) != _NO_KERNEL.pattern:  # each new filter makes all warnings repeat
            warnings.filterwarnings("default", _NO_KERNEL.pattern, UserWarning)


def nondeterminism_message(error: BaseException) -> str:
    """Return an explanation if torch raised `error` because an operation has no deterministic kernel, else ""."""
    found = _NO_KERNEL.search(str(error)) if isinstance(error, RuntimeError) else None
    if not found:
        return ""
    return (
        f"{found[1].strip()} has no deterministic kernel, but determinism was requested: replace the operation, or "
        "remove the request (deterministic=True, --training.deterministic or torch.use_deterministic_algorithms)"
    )


@contextmanager
def _variable(name: str, value: str) -> Iterator[None]:
    earlier, os.environ[name] = os.environ.get(name), value
    try:
        yield
    finally:
        os.environ.pop(name, None)
        os.environ.update({} if earlier is None else {name: earlier})


@contextmanager
def _deterministic_algorithms(warn_only: bool) -> Iterator[None]:
    mode, warned = torch.are_deterministic_algorithms_enabled(), torch.is_deterministic_algorithms_warn_only_enabled()
    torch.use_deterministic_algorithms(True, warn_only=warn_only)
    try:
        yield
    finally:
        torch.use_deterministic_algorithms(mode, warn_only=warned)


def _record_warning(show: Any, message: Warning | str, *args: Any, **kwargs: Any) -> None:
    if not (found := _NO_KERNEL.search(str(message))):
        show(message, *args, **kwargs)
    elif not _found:
        _found.append(found[1].strip())


def _keep_attention_deterministic(stack: ExitStack) -> None:
    """Make `scaled_dot_product_attention` use the kernels that it would without `warn_only`, until `stack` closes."""
    stack.callback(torch.backends.cuda.enable_cudnn_sdp, torch.backends.cuda.cudnn_sdp_enabled())
    torch.backends.cuda.enable_cudnn_sdp(False)
    library = torch.library.Library("aten", "IMPL")
    stack.callback(library._destroy)
    for name in _ATTENTION_BACKWARD:
        # torch warns that a kernel is overridden, and raises an error if this build has none.
        with warnings.catch_warnings(action="ignore"), suppress(RuntimeError):
            kernel = torch.library.get_kernel(f"aten::{name}", "CUDA")
            library.impl(name, partial(_call_without_warn_only, kernel), "CUDA", with_keyset=True, allow_override=True)


def _call_without_warn_only(kernel: Any, *args: Any, **kwargs: Any) -> Any:
    with _flag_lock, _deterministic_algorithms(warn_only=False):
        return kernel.call_boxed(*args, **kwargs)
