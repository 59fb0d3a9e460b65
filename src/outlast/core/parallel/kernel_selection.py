"""The settings that select deterministic GPU kernels. Only a process with a GPU imports this."""

import sys
import threading
import warnings
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import Any

import torch
from torch import nn

from outlast.core.parallel.determinism import record_warnings
from outlast.core.parallel.flash_attention import deterministic_flash_attention
from outlast.utils.default_env import default_env_vars
from outlast.utils.import_hooks import patched_when_imported
from outlast.utils.patching import assigned, replaced

_ATTENTION_BACKWARD = (
    "_flash_attention_backward",
    "_efficient_attention_backward",
    "_scaled_dot_product_flash_attention_backward",
    "_scaled_dot_product_efficient_attention_backward",
)
"""Operators that have a deterministic kernel, but don't use it with `warn_only=True`."""
_flag_lock = threading.RLock()
"""Autograd has a thread for each GPU, and torch's flag is global."""


@contextmanager
def deterministic_kernels(is_required: bool, modules: Iterable[nn.Module] = ()) -> Iterator[None]:
    """Context manager in which torch uses deterministic kernels. It restores torch's settings on exit.

    Args:
        is_required: Whether an operation that has none raises an error, as it also does if the program has called
            `torch.use_deterministic_algorithms(True)`. Otherwise it runs, and `nondeterministic_operation` names it.
        modules: The modules that are trained, if they exist yet.
    """
    with ExitStack() as stack:
        stack.enter_context(default_env_vars(CUBLAS_WORKSPACE_CONFIG=":4096:8"))
        stack.enter_context(assigned(torch.backends.cudnn, "benchmark", False))
        stack.enter_context(assigned(torch.backends.cudnn, "deterministic", True))
        # Nothing reads uninitialized memory, and filling it takes time.
        stack.enter_context(assigned(torch.utils.deterministic, "fill_uninitialized_memory", False))
        _fix_triton_configs(stack)
        stack.enter_context(patched_when_imported("torchmetrics", _native_bincount))
        warn_only = not is_required and torch.get_deterministic_debug_mode() != 2
        stack.enter_context(_deterministic_algorithms(warn_only))
        if warn_only:
            _keep_attention_deterministic(stack)
            record_warnings(stack)
        stack.enter_context(deterministic_flash_attention(modules if warn_only else ()))
        yield


@contextmanager
def _deterministic_algorithms(warn_only: bool) -> Iterator[None]:
    mode = torch.are_deterministic_algorithms_enabled()
    warned = torch.is_deterministic_algorithms_warn_only_enabled()
    torch.use_deterministic_algorithms(True, warn_only=warn_only)
    try:
        yield
    finally:
        torch.use_deterministic_algorithms(mode, warn_only=warned)


@contextmanager
def _native_bincount(torchmetrics: Any) -> Iterator[None]:
    """Context manager in which torchmetrics counts with `torch.bincount`, which is deterministic without weights.

    In deterministic mode, it would compare each sample with each bin instead, and a confusion matrix has classes² bins.
    """
    original = getattr(torchmetrics.utilities.data, "_bincount", None)

    def bincount(x: torch.Tensor, minlength: int | None = None) -> torch.Tensor:
        assert original
        if x.device.type not in ("cuda", "cpu"):
            return original(x, minlength)
        return torch.bincount(x, minlength=len(torch.unique(x)) if minlength is None else minlength)

    with ExitStack() as stack:
        for name, module in [*sys.modules.items()]:  # each has imported the function under its own name
            if original and name.startswith("torchmetrics.") and vars(module).get("_bincount") is original:
                stack.enter_context(replaced(module, "_bincount", bincount))
        yield


def _fix_triton_configs(stack: ExitStack) -> None:
    """Make Triton's autotuner choose a kernel's first config that fits the GPU, until `stack` closes.

    A choice by timing may differ between processes, and so would the results.
    """

    def launch_once(launch: Callable[[], None], **_: Any) -> list[float]:
        launch()  # the autotuner skips a config that raises an error for lack of resources
        return [1.0, 1.0, 1.0]

    with suppress(ImportError):
        from triton.runtime.autotuner import Autotuner  # pyright: ignore[reportMissingImports]

        stack.enter_context(replaced(Autotuner, "do_bench", property(lambda _: launch_once)))
        # Stored timings differ between hosts, and these false ones must not be stored.
        stack.enter_context(replaced(Autotuner, "check_disk_cache", lambda _, key, configs, benchmark: benchmark()))


def _keep_attention_deterministic(stack: ExitStack) -> None:
    """Make `scaled_dot_product_attention` use the kernels that it would without `warn_only`, until `stack` closes.

    With `warn_only`, attention chooses nondeterministic kernels even where deterministic ones exist. So this turns off
    cuDNN's attention, and makes the flag strict during attention's backward pass.
    """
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
