"""Pickles a call's function and arguments as `multiprocessing` does for a child, but for a process that is running."""

import io
import pickle
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from multiprocessing import resource_sharer
from multiprocessing.context import set_spawning_popen
from multiprocessing.reduction import ForkingPickler
from typing import Any

from torch import Tensor, nn

from outlast.launch.rank.spawned.discovery import SpawnCall


def pickled(call: SpawnCall) -> bytes:
    """Pickle a call for one other rank. Each descriptor in it can be fetched only once."""
    with _sharing_descriptors():
        return bytes(ForkingPickler.dumps((call.fn, call.args)))


class CallInSameProcess:
    """A pickled call for the process that has made it. CUDA can't open that process's own handles to its tensors."""

    def __init__(self, call: SpawnCall) -> None:
        self._cuda_tensors = dict[int, Tensor]()
        self._data = io.BytesIO()
        pickler: Any = ForkingPickler(self._data)
        pickler.persistent_id = self._keep_if_on_gpu
        with _sharing_descriptors():
            pickler.dump((call.fn, call.args))

    def load(self) -> tuple[Callable[..., object], tuple[Any, ...]]:
        """Return the function and a copy of its arguments. As in a child, tensors share the parent's memory."""
        return _TensorUnpickler(self._data.getvalue(), self._cuda_tensors).load()

    def _keep_if_on_gpu(self, value: Any) -> int | None:
        if type(value) not in (Tensor, nn.Parameter) or not value.is_cuda:
            return None
        alias = nn.Parameter(value.detach(), False) if type(value) is nn.Parameter else value.detach()
        self._cuda_tensors.setdefault(id(value), alias.requires_grad_(value.requires_grad))
        return id(value)


class _TensorUnpickler(pickle.Unpickler):
    """Loads what this process has pickled, given the tensors that it has kept in place of pickling them."""

    def __init__(self, data: bytes, tensors: dict[int, Tensor]) -> None:
        super().__init__(io.BytesIO(data))
        self._tensors = tensors

    def persistent_load(self, pid: int) -> Tensor:
        return self._tensors[pid]


class _RunningChild:
    """Stands for the `Popen` of a child, without which `multiprocessing` refuses to pickle its queues and locks."""

    DupFd = resource_sharer.DupFd

    def duplicate_for_child(self, descriptor: int) -> int:
        return descriptor


@contextmanager
def _sharing_descriptors() -> Iterator[None]:
    set_spawning_popen(_RunningChild())  # pyright: ignore[reportArgumentType]
    try:
        yield
    finally:
        set_spawning_popen(None)
