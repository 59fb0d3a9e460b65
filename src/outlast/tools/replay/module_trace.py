"""Watches a model's modules during one microbatch: what they are given, and which first yields a non-finite value."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.modules.module import register_module_forward_hook, register_module_forward_pre_hook

from outlast.core.parallel.shards import local


class ModuleTrace:
    """Records the first inputs of a model, and the origin of the first non-finite value.

    Args:
        names: The name of each module to watch.
        finds_non_finite: Whether to check all values, which synchronizes with the device after each module.

    Attributes:
        inputs: The tensors that the first outermost call was given, by their keyword or position.
        non_finite: The `module`, its `type`, the `pass` and a `detail`, once such a value has appeared.
    """

    def __init__(self, names: Mapping[nn.Module, str], finds_non_finite: bool) -> None:
        self._names = names
        self._checks = finds_non_finite
        self._running: list[nn.Module] = []
        self._watched_nodes = set[Any]()
        self.inputs: dict[str, Tensor] = {}
        self.non_finite: dict[str, str] | None = None

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Context manager for the microbatch. The hooks are global, so that the script's modules stay as they are."""
        with (
            register_module_forward_pre_hook(self._before),
            register_module_forward_hook(self._after, with_kwargs=True, always_call=True),
        ):
            yield
        self._watched_nodes.clear()

    def _before(self, module: nn.Module, args: tuple[Any, ...]) -> None:
        if module not in self._names:
            return
        caller = self._running[-1] if self._running else None
        self._running.append(module)
        if self._checks:
            if _is_invalid(args):
                self._report(caller, "forward", f"in the input of {self._names[module] or 'the model'}")
            self._watch_backward(args, caller)

    def _after(self, module: nn.Module, args: tuple[Any, ...], *rest: Any) -> None:
        if module not in self._names:
            return
        *kwargs, output = rest  # torch omits the keyword arguments after an exception
        given = {**{str(i): arg for i, arg in enumerate(args)}, **(kwargs[0] if kwargs else {})}
        self._running.pop()
        if not self._running and not self.inputs:
            self.inputs = {name: local(t.detach()) for name, t in _tensors(given)}
        if not self._checks:
            return
        # An attention mask passes -inf on, which is no error.
        if _is_invalid(output) or (_has_negative_infinity(output) and not _has_negative_infinity(given)):
            weights = [name for name, p in module.named_parameters(recurse=False) if _is_invalid(p)]
            self._report(module, "forward", f"from its {weights[0]}" if weights else "in its output")
        self._watch_backward(output, module)

    def _watch_backward(self, values: Any, owner: nn.Module | None) -> None:
        """Attribute to a module the autograd nodes behind some values that belong to no module yet."""
        pending = [t.grad_fn for _, t in _tensors(values)]
        while pending:
            if (node := pending.pop()) is not None and node not in self._watched_nodes:
                self._watched_nodes.add(node)
                node.register_hook(partial(self._after_node, owner, node.name()))
                pending += [earlier for earlier, _ in node.next_functions]

    def _after_node(self, owner: nn.Module | None, operation: str, computed: Any, received: Any) -> None:
        if _is_invalid(received) or _has_negative_infinity(received):  # from a node outside all modules
            self._report(None, "backward", "in the gradient of the loss")
        elif _is_invalid(computed) or _has_negative_infinity(computed):
            self._report(owner, "backward", f"in {operation}")

    def _report(self, module: nn.Module | None, which: str, detail: str) -> None:
        name, kind = ("", "") if module is None else (self._names[module], type(module).__name__)
        self.non_finite = self.non_finite or {"module": name, "type": kind, "pass": which, "detail": detail}


def _tensors(value: Any, name: str = "") -> Iterator[tuple[str, Tensor]]:
    """Yield the tensors in nested containers, each with its innermost key."""
    if isinstance(value, Tensor):
        yield name, value
    elif isinstance(value, Mapping):
        for key, item in value.items():
            yield from _tensors(item, str(key))
    elif isinstance(value, list | tuple):
        for position, item in enumerate(value):
            yield from _tensors(item, f"{name}[{position}]")


def _floats(value: Any) -> Iterator[Tensor]:
    dense = (t for _, t in _tensors(value) if t.layout is torch.strided and not t.is_nested)
    return (local(t.detach()).to(torch.promote_types(t.dtype, torch.float32)) for t in dense if t.is_floating_point())


def _is_invalid(value: Any) -> bool:
    """Return whether a value contains NaN or +inf."""
    return any(bool((t.isnan() | t.isposinf()).any()) for t in _floats(value))


def _has_negative_infinity(value: Any) -> bool:
    return any(bool(t.isneginf().any()) for t in _floats(value))
