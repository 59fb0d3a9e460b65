"""What differs between the supported versions of torch. A rank imports this only for NCCL or a pipeline.

From 2.15 the default NCCL backend is `nccl2`. It binds a GPU when it is created, whereas the older one takes that of
its first tensor. Both can be aborted without ending the process, and have no watchdog if their waits are blocking.
"""

# pyright: reportPrivateImportUsage=false, reportAttributeAccessIssue=false

import os
import signal
from contextlib import AbstractContextManager, nullcontext
from datetime import timedelta
from functools import partialmethod
from typing import Any

import torch
import torch.distributed as dist

from outlast.utils.patching import replaced
from outlast.utils.processes.signals import STOP_SIGNALS

reduce_scatter_single = getattr(dist, "reduce_scatter_single", None) or dist.reduce_scatter_tensor
"""The reduce-scatter of one tensor. Releases that have the first name warn about the second."""


def has_nccl2() -> bool:
    """Return whether `nccl2` is the default. torch 2.14 has an early version, which lacks this option."""
    return dist.is_nccl_available() and hasattr(dist.ProcessGroupNCCL.Options, "lazy_init")


def bind_current_gpu_by_default() -> None:
    """Make a script's process groups that have no `device_id` bind the current GPU, instead of `LOCAL_RANK`."""
    if has_nccl2():  # only that choice looks the function up in this module
        dist.distributed_c10d.get_node_local_rank = torch.cuda.current_device


def create_backend(store: dist.Store, rank: int, size: int, device: torch.device, timeout: timedelta) -> Any:
    """Return an unconnected NCCL backend that is independent of torch.distributed's default group."""
    options = dist.ProcessGroupNCCL.Options()
    options._timeout = timeout
    options.config.blocking = 0  # otherwise a rendezvous with a missing member can't be aborted
    if has_nccl2():
        options.lazy_init = True
        return dist.ProcessGroupNCCL2(store, rank, size, options, device)
    os.environ.setdefault("TORCH_NCCL_NONBLOCKING_TIMEOUT", str(round(timeout.total_seconds())))
    return dist.ProcessGroupNCCL(store, rank, size, options)


def forking_rng_in_shape_inference(stage_class: type) -> AbstractContextManager[None]:
    """Return a context manager in which a pipeline's extra forward pass in its first step doesn't advance the RNGs.

    Releases that lack `PipelineStage._shape_inference` ensure that themselves.
    """
    if not (original := getattr(stage_class, "_shape_inference", None)):
        return nullcontext()

    def shape_inference(stage: Any, *args: Any, **kwargs: Any) -> Any:
        with torch.random.fork_rng([stage.device] if torch.device(stage.device).type == "cuda" else []):
            return original(stage, *args, **kwargs)

    return replaced(stage_class, "_shape_inference", shape_inference)


def configure_torchrun(shutdown_timeout_s: int) -> list[str]:
    """Make torchrun keep this process's signal handlers and wait this long for stopping ranks. Return its options.

    Older releases of torch lack the two options, so their `PContext` is patched instead.
    """
    from torch.distributed.elastic.multiprocessing.api import PContext
    from torch.distributed.run import parse_args

    known = vars(parse_args(["script"]))
    start = PContext.start
    timeout_s = int(os.environ.setdefault("TORCH_ELASTIC_SHUTDOWN_TIMEOUT", str(shutdown_timeout_s)))
    if "shutdown_timeout" not in known:
        PContext.close = partialmethod(PContext.close, timeout=timeout_s)
    if "signals_to_handle" in known:
        return ["--signals-to-handle="]

    def start_without_handlers(self: PContext) -> None:
        handlers = {number: signal.getsignal(number) for number in STOP_SIGNALS}
        start(self)
        for number, handler in handlers.items():
            signal.signal(number, handler)

    PContext.start = start_without_handlers
    return []
