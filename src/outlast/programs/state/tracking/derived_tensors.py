"""The tensors that a script computes from the training state between `with outlast.run(...)` and its loop.

A restarted process runs that code on a checkpoint's weights, so it can't compute them again.

A `TorchFunctionMode` follows that code, because nothing else shows which tensors come from the restored weights.
Compiled graphs bypass it, and Dynamo has no hook around their calls, so the graphs that are compiled meanwhile are
wrapped. Dynamo compiles a function again when the modes change, so no earlier graph is used, and training uses none
of these.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext, suppress
from functools import partial
from typing import Any, ClassVar
from weakref import WeakValueDictionary

import torch
from torch import Tensor, overrides
from torch.distributed.tensor import DTensor
from torch.multiprocessing.reductions import StorageWeakRef

from outlast.utils.import_hooks import patched_when_imported
from outlast.utils.patching import replaced

_FOLLOWED = (Tensor, torch.ScriptObject)
"""The latter holds the packed weights of PyTorch's quantized layers."""
_MIN_STORAGES_TO_PRUNE = 1000


class DerivedTensors(overrides.TorchFunctionMode):
    """Follows the values of some tensors through PyTorch's operations. `in` tells whether they have reached a value."""

    _active: ClassVar["DerivedTensors | None"] = None
    """The instance that is following. A graph can't refer to it, because a later run may use the same graph."""

    def __init__(self) -> None:
        super().__init__()
        # With torch 2.9, the garbage collector may clear Python's own weak reference to a storage that is still in use.
        self._storages = set[StorageWeakRef]()
        self._num_to_prune_at = _MIN_STORAGES_TO_PRUNE
        self._without_storage = WeakValueDictionary[int, Any]()
        self._patches = ExitStack()

    def start(self, sources: Iterable[Tensor]) -> None:
        """Begin to follow the values of some tensors, in this thread."""
        self._add(sources)
        self._patches.enter_context(patched_when_imported("torch._dynamo.output_graph", _wrapping_graphs))
        self._patches.enter_context(patched_when_imported("torch._dynamo.eval_frame", _skipping_frames))
        self._patches.enter_context(replaced(DerivedTensors, "_active", self))
        overrides._push_mode(self)

    def stop(self) -> None:
        """Stop following. Modes that the script has entered since `start` stay active."""
        self._patches.close()
        modes = [overrides._pop_mode() for _ in overrides._get_current_function_mode_stack()]
        for mode in (mode for mode in reversed(modes) if mode is not self):
            overrides._push_mode(mode)

    def __contains__(self, value: Any) -> bool:
        if not issubclass(type(value), _FOLLOWED):
            return False
        storage = _storage(value)
        return id(value) in self._without_storage if storage is None else storage in self._storages

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        result = func(*args, **(kwargs or {}))
        if not torch.compiler.is_compiling() and any(map(self.__contains__, _inputs(func, args, kwargs or {}))):
            self._add(_tensors(args[:1] if result is None else [result]))  # an assignment returns None
        return result

    @classmethod
    def _call_graph(cls, graph: Callable[..., Any], *args: Any) -> Any:
        """Call a compiled graph. If any of its inputs is derived, all that it returns or writes counts as derived."""
        active = cls._active
        inputs = [*_tensors(args)]
        if active is None or not any(map(active.__contains__, inputs)):
            return graph(*args)
        versions = [_version(value) for value in inputs]
        storages = {storage for storage in map(_storage, inputs) if storage is not None}
        results = graph(*args)
        for value, version in zip(inputs, versions, strict=True):
            storage = _storage(value)
            has_new_data = storage is not None and storage not in storages  # after an assignment to `data`
            if has_new_data or version is None or version != _version(value):
                active._add([value])
        active._add(_tensors([results]))  # even a view of an input, because a write through `data` may not be counted
        return results

    def _add(self, values: Iterable[Any]) -> None:
        for value in values:
            if getattr(value, "is_meta", False):
                continue
            if (storage := _storage(value)) is None:
                self._without_storage[id(value)] = value
            else:
                self._storages.add(storage)
        if len(self._storages) >= self._num_to_prune_at:  # an evaluation before the loop makes millions of tensors
            self._storages = {storage for storage in self._storages if not storage.expired()}
            self._num_to_prune_at = max(2 * len(self._storages), _MIN_STORAGES_TO_PRUNE)


def _wrapping_graphs(output_graph: Any) -> AbstractContextManager[None]:
    """Return a context manager in which the graphs that Dynamo compiles report their calls."""
    compile_graph = output_graph.OutputGraph.call_user_compiler

    def compile_and_wrap(*args: Any, **kwargs: Any) -> Callable[..., Any]:
        return partial(DerivedTensors._call_graph, compile_graph(*args, **kwargs))

    return replaced(output_graph.OutputGraph, "call_user_compiler", compile_and_wrap)


def _skipping_frames(eval_frame: Any) -> AbstractContextManager[None]:
    """Have the mode run as Python for an operation at a graph break.

    Otherwise Dynamo compiles `__torch_function__`, which follows nothing while `is_compiling()` is true. The context
    manager has nothing to undo, because this concerns only the mode's own code.
    """
    skip = eval_frame.FrameAction.SKIP
    code = DerivedTensors.__torch_function__.__code__
    eval_frame.set_code_exec_strategy(code, eval_frame.FrameExecStrategy(skip, skip))  # and whatever it calls
    return nullcontext()


def _inputs(func: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> Iterator[Any]:
    """Return the tensors that an operation reads, without those of which it takes only the shape, dtype or device."""
    name = getattr(func, "__name__", "")
    if name.startswith("new_") or name.endswith("_like"):
        return _tensors(args[1:])
    return _tensors(args[:1] if name == "to" or name.endswith("_as") else [*args, *kwargs.values()])


def _tensors(values: Iterable[Any]) -> Iterator[Any]:
    lists = (value if isinstance(value, list | tuple) else [value] for value in values)
    return (item for items in lists for item in items if isinstance(item, _FOLLOWED))


def _version(value: Any) -> int | None:
    """Return the number of in-place writes to a value, or None if they aren't counted, as for an inference tensor."""
    with torch._C.DisableTorchFunction(), suppress(AttributeError, RuntimeError):
        return value._version
    return None


def _storage(value: Any) -> StorageWeakRef | None:
    """Return the storage that a tensor shares with its views, or None if it has none, as a sparse one doesn't."""
    with torch._C.DisableTorchFunction(), suppress(AttributeError, RuntimeError):
        if isinstance(value, Tensor):
            value = torch.func.debug_unwrap(value)  # inside `vmap`, whose result shares the inner tensor's storage
        return StorageWeakRef((value._local_tensor if isinstance(value, DTensor) else value).untyped_storage())
    return None
