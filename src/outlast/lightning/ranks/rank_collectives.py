"""The functions of `torch.distributed` in the rank loop, for code that calls them because it sees several ranks.

They agree with the world size that the trainer shows, even without a process group. Between batches, a collective
reaches the processes of this group. Copies of their values stand for those of the other ranks.
"""

import functools
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from itertools import cycle
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from outlast.errors import UserError
from outlast.lightning.ranks.rank_strategy import RankStrategy, is_sum
from outlast.programs.api.checks.collectives import COLLECTIVES, find_imported, program_caller
from outlast.utils.patching import replaced

_DIFFERENTIABLE_MODULES = ("torch.distributed.nn", "torch.distributed.nn.functional")


@contextmanager
def emulating_collectives(strategy: RankStrategy) -> Iterator[None]:
    """Context manager that replaces those functions, also in the modules that have imported them by name."""
    names = (*COLLECTIVES, "barrier", "get_backend", "get_rank", "get_world_size")
    emulations = {getattr(dist, name): getattr(_Call, name, _Call.forward) for name in names}
    for module in filter(None, map(sys.modules.get, _DIFFERENTIABLE_MODULES)):
        emulations |= {module.all_gather: _Call.gather_with_grad, module.all_reduce: _Call.reduce_with_grad}
    with ExitStack() as stack:
        for module, name, function in find_imported(emulations, (dist.__name__, *_DIFFERENTIABLE_MODULES)):
            stack.enter_context(replaced(module, name, _dispatching(strategy, function, emulations[function])))
        yield


def _dispatching(
    strategy: RankStrategy, original: Callable[..., Any], emulate: Callable[..., Any]
) -> Callable[..., Any]:
    thread = threading.current_thread()

    @functools.wraps(original)
    def call(*args: Any, **kwargs: Any) -> Any:
        # A module that is imported during `fit` may keep this function afterwards.
        if torch.compiler.is_compiling() or not isinstance(strategy, RankStrategy):  # pyright: ignore
            return original(*args, **kwargs)
        is_in_backward = torch._C._current_graph_task_id() >= 0  # which has a thread of its own on a GPU
        place = (threading.current_thread() is thread or is_in_backward) and program_caller(
            "torch.utils.data.distributed"
        )
        if not place or (strategy.shown_size is None and dist.is_initialized()):
            return original(*args, **kwargs)
        emulated = _Call(strategy, original, place)
        return original(*args, **kwargs) if emulated.has_all_ranks else emulate(emulated, *args, **kwargs)

    return call


class _Call:
    """One call by the program. The methods take the arguments of their namesakes in `torch.distributed`."""

    def __init__(self, strategy: RankStrategy, original: Callable[..., Any], place: str) -> None:
        self._strategy = strategy
        self._original = original
        self._place = place
        is_connected = dist.is_initialized() and strategy.device_index is None
        self._num_processes = dist.get_world_size() if is_connected else 1
        self.has_all_ranks = self._num_processes == strategy.num_ranks

    def get_backend(self, group: Any = None) -> str:
        return dist.get_backend(group) if dist.is_initialized() else dist.Backend.GLOO

    def get_rank(self, group: Any = None) -> int:
        return dist.get_rank(group) if self._num_processes > 1 else self._strategy.global_rank

    def get_world_size(self, group: Any = None) -> int:
        return self._strategy.world_size

    def barrier(self, *args: Any, **kwargs: Any) -> Any:
        return self._original(*args, **kwargs) if self._num_processes > 1 else _finished_work()

    def broadcast(self, *args: Any, **kwargs: Any) -> Any:
        if self._strategy.device_index is not None:
            self._count_copies()
        return self.barrier(*args, **kwargs)

    broadcast_object_list = broadcast

    def all_reduce(self, tensor: Tensor, op: Any = dist.ReduceOp.SUM, *_: Any, **__: Any) -> Any:
        num_copies = self._count_copies()
        if self._num_processes > 1:
            dist.all_reduce(tensor, op)
        if is_sum(op) and tensor.dtype is not torch.bool:
            tensor.data.mul_(num_copies)
        return _finished_work()

    def reduce(self, tensor: Tensor, dst: int | None = None, *args: Any, **kwargs: Any) -> Any:
        return self.all_reduce(tensor, *args, **kwargs)

    def all_gather(self, tensor_list: list[Tensor], tensor: Tensor, *_: Any, **__: Any) -> Any:
        for target, value in zip(tensor_list, self._gathered(dist.all_gather, tensor_list, tensor), strict=False):
            target.data.copy_(value.detach().reshape(target.shape))
        return _finished_work()

    def all_gather_into_tensor(self, output_tensor: Tensor, input_tensor: Tensor, *_: Any, **__: Any) -> Any:
        return self.all_gather([*output_tensor.view(-1, *input_tensor.shape)], input_tensor)

    def all_gather_object(self, object_list: list[Any], obj: Any, *_: Any, **__: Any) -> None:
        values = self._gathered(dist.all_gather_object, object_list, obj)
        object_list[:] = [next(values) for _ in object_list]

    def gather(self, tensor: Tensor, gather_list: list[Tensor] | None = None, *_: Any, **__: Any) -> Any:
        return self.all_gather(gather_list or [tensor.clone() for _ in range(self._num_processes)], tensor)

    def gather_object(self, obj: Any, object_gather_list: list[Any] | None = None, *_: Any, **__: Any) -> None:
        self.all_gather_object(object_gather_list or [None] * self._num_processes, obj)

    def reduce_scatter(self, output: Tensor, input_list: list[Tensor], *args: Any, **kwargs: Any) -> Any:
        work = self.all_reduce(parts := torch.stack(input_list), *args, **kwargs)
        output.data.copy_(parts[self.get_rank()].detach())
        return work

    def reduce_scatter_tensor(self, output: Tensor, input: Tensor, *args: Any, **kwargs: Any) -> Any:
        return self.reduce_scatter(output, [*input.reshape(-1, *output.shape)], *args, **kwargs)

    def gather_with_grad(self, tensor: Tensor, *_: Any, **__: Any) -> tuple[Tensor, ...]:
        return (tensor,) * self._count_copies() * self._num_processes

    def reduce_with_grad(self, tensor: Tensor, op: Any = dist.ReduceOp.SUM, *_: Any, **__: Any) -> Tensor:
        size = self._count_copies() * self._num_processes
        return tensor * size if is_sum(op) else tensor

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        """Call a collective that has no emulation, if the process group has the ranks that the program sees."""
        if self._count_copies() == 1 and dist.is_initialized() and self._num_processes == dist.get_world_size():
            return self._original(*args, **kwargs)
        size = self._strategy.num_ranks
        raise UserError(
            f"{self._place} calls {self._original.__name__}, but the {size} ranks of --data-parallel have no process "
            f"group: expected a gather, a reduction or a broadcast; or use --data-parallel 1 with devices=1"
        )

    def _count_copies(self) -> int:
        """Return for how many ranks each process's value stands, and warn of that."""
        return self._strategy.begin_collective(self._original.__name__, self._place) // self._num_processes

    def _gathered(self, gather: Callable[..., Any], outputs: list[Any], value: Any) -> Iterator[Any]:
        """Return the processes' values, repeated endlessly."""
        self._count_copies()
        if self._num_processes == 1:
            return cycle([value])
        gather(values := outputs[: self._num_processes], value)
        return cycle(values)


def _finished_work() -> Any:
    """Return an object on which a caller with `async_op=True` can wait."""
    work = torch.futures.Future[bool]()
    work.set_result(True)
    return work
