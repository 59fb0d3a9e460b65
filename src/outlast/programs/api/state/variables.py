"""Variables of a script that belong to the training state: `outlast.run(variables=lambda: (best, lr))`.

The lambda is never called. Its closure and its globals give access to the variables that it names, wherever they live.
"""

import dis
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from types import CellType, FunctionType
from typing import Any

import torch
from torch import Tensor

from outlast.core.checkpoint.serialization import flatten, unflatten
from outlast.core.gradients import side_values
from outlast.errors import ConfigError, UserError
from outlast.programs.state.fingerprint.initial_state import leaves

_OTHER_OPERATIONS = ("LOAD_ATTR", "LOAD_METHOD", "LOAD_CONST", "CALL", "BINARY", "UNARY")


class Namespace:
    """Reads and writes the variables that a lambda names.

    Raises:
        ConfigError: The function does more than list variables.
    """

    __slots__ = ("_cells", "_globals", "names")  # so that searches for what the run's objects hold skip the globals

    def __init__(self, function: Callable[[], Any] | None) -> None:
        self._cells: dict[str, CellType] = {}
        self._globals: dict[str, Any] = {}
        self.names: tuple[str, ...] = ()
        if function is None:
            return
        if not isinstance(function, FunctionType) or any(
            instruction.opname.startswith(_OTHER_OPERATIONS) for instruction in dis.get_instructions(function)
        ):
            raise ConfigError(
                "variables=: expected a lambda that only lists plain names, such as `lambda: (best_loss, lr)`; copy an "
                "attribute such as args.lr to a variable first"
            )
        self._cells = dict(zip(function.__code__.co_freevars, function.__closure__ or (), strict=True))
        self._globals = function.__globals__
        self.names = (*self._cells, *function.__code__.co_names)

    def read(self) -> dict[str, Any]:
        """Return the values of the variables that are assigned."""
        values = {name: self._globals[name] for name in self.names if name not in self._cells and name in self._globals}
        for name, cell in self._cells.items():
            with suppress(ValueError):
                values[name] = cell.cell_contents
        return dict(sorted(values.items()))

    def write(self, values: Mapping[str, Any]) -> None:
        """Assign the variables in `values`, and delete the other ones."""
        for name in self.read().keys() - values.keys():
            if name in self._cells:
                del self._cells[name].cell_contents
            else:
                del self._globals[name]
        for name in values.keys() & self.names:
            if name in self._cells:
                self._cells[name].cell_contents = values[name]
            else:
                self._globals[name] = values[name]


class ScriptVariables:
    """A stateful object and `MicrobatchHook` that checkpoints script variables, and shares microbatches' assignments.

    If microbatches assign a variable, each position in the step keeps a copy of its own, as a DDP rank does. The update
    sees the last one. If it changes the variable, all positions continue with the new value.

    Args:
        function: The lambda that names the variables.
        is_per_epoch: Whether the script names them anew in each epoch.

    Attributes:
        on_copies: Called with the name of a variable that several microbatches of a step have assigned.
    """

    _outlast_label = "Variables"

    def __init__(self, function: Callable[[], Any] | None = None, is_per_epoch: bool = False) -> None:
        self.key = "outlast.epoch_variables" if is_per_epoch else "outlast.variables"
        self.on_copies: Callable[[str], None] = lambda _: None
        self._namespace = Namespace(function)
        self._loaded: dict[str, Any] | None = None
        """Loaded values that have yet to be assigned to the script's variables."""
        self._copies: dict[str, dict[int, Any]] = {}
        self._had_graph = set[str]()

    def values(self) -> dict[str, Any]:
        """Return the current value of each variable that is assigned."""
        return self._namespace.read() if self._loaded is None else dict(self._loaded)

    def bind(self, function: Callable[[], Any] | None = None) -> None:
        """Assign loaded values to the script's variables. If `function` is given, switch to the ones that it names."""
        self._namespace = Namespace(function) if function else self._namespace
        if self._loaded is not None:
            self._namespace.write(self._namespace.read() | self._loaded)
        self._loaded = None

    def forget(self) -> None:
        """Stop tracking all variables."""
        self._namespace = Namespace(None)
        self._loaded = None
        self._copies = {}

    def state_dict(self) -> dict[str, Any]:
        """Return the variables, and the copies that the positions of a step have."""
        values = {name: _mapped(value, name, Tensor.detach) for name, value in self.values().items()}
        return {"values": values, "copies": {name: self._copies[name] for name in self._current_copies(values)}}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Hold stored values until `bind` is called, because the script may still run code that initializes them."""
        self._loaded = dict(state["values"])
        self._copies = dict(state["copies"])

    def begin_step(self) -> None:
        """Forget which tensors had an autograd graph in the previous step."""
        self._had_graph.clear()

    @contextmanager
    def recording(self, record: dict[str, Any], slot: int) -> Iterator[None]:
        committed = self._namespace.read()
        copies = self._current_copies(committed)
        given = {name: copies.get(name, {}).get(slot, value) for name, value in committed.items()}
        given = {name: _mapped(value, name, self._copier(name)) for name, value in given.items()}
        before = {name: _signature(value, name) for name, value in given.items()}
        self._namespace.write(given)
        try:
            yield
            for name, value in self._namespace.read().items():
                if _signature(value, name) != before.get(name):
                    record[name] = _packed(value, name)
        finally:
            self._namespace.write(committed)

    def apply(self, records: Sequence[Mapping[str, Any]]) -> None:
        values = self._namespace.read()
        self._copies = self._current_copies(values)
        for name in sorted({name for record in records for name in record}):
            packed = {slot: record[name] for slot, record in enumerate(records) if name in record}
            assigned = {slot: each["value"] for slot, each in packed.items()}
            if len(records) > 1:
                unchanged = dict.fromkeys(range(len(records)), values[name]) if name in values else {}
                earlier = unchanged | self._copies.get(name, {})
                self._copies[name] = {slot: v for slot, v in earlier.items() if slot not in assigned} | assigned
            values[name] = _mapped(assigned[max(assigned)], name, Tensor.clone)
            self._had_graph |= {name} if any(each["has_graph"] for each in packed.values()) else set()
            if len(assigned) > 1:
                self.on_copies(name)
        self._namespace.write(values)

    def _current_copies(self, values: Mapping[str, Any]) -> dict[str, dict[int, Any]]:
        """Return the copies of the variables that still have the value of their last copy."""
        last = {name: [*copies.values()][-1] for name, copies in sorted(self._copies.items()) if name in values}
        return {name: self._copies[name] for name, value in last.items() if _is_equal(value, values[name])}

    def _copier(self, name: str) -> Callable[[Tensor], Tensor]:
        def copy(t: Tensor) -> Tensor:
            t = t.detach().clone()
            is_cut = name in self._had_graph and t.is_floating_point()
            return _CutGraph.apply(t.requires_grad_(), name) if is_cut else t  # pyright: ignore[reportReturnType]

        return copy


class _CutGraph(torch.autograd.Function):
    """Stands for the graph that a tensor had in an earlier phase, so that a backward pass through it isn't silent."""

    @staticmethod
    def forward(ctx: Any, t: Tensor, name: str) -> Tensor:
        ctx.variable = name
        return t.clone()

    @staticmethod
    def backward(ctx: Any, *grad_outputs: Any) -> Any:
        raise UserError(
            f"backward reached {ctx.variable}, which an earlier loop over the step's microbatches computed, possibly "
            "in another group: compute it again in this loop, or detach it"
        )


def _split(value: Any, name: str) -> tuple[Any, dict[str, Tensor]]:
    """Split a variable's value into JSON and tensors.

    Raises:
        UserError: The value can't be stored, or is a parameter.
    """
    tensors: dict[str, Tensor] = {}
    if isinstance(value, torch.nn.Module | torch.nn.Parameter) or hasattr(value, "load_state_dict"):
        raise UserError(
            f"the variable {name} is a {type(value).__name__}: expected plain values and tensors in variables=; pass "
            "objects with a state_dict() to outlast.run after the model, and parameters in a module or optimizer"
        )
    return flatten(value, name, tensors), tensors


def _mapped(value: Any, name: str, function: Callable[[Tensor], Tensor]) -> Any:
    """Return a copy of a nested value, with `function` applied to its tensors."""
    plain, tensors = _split(value, name)
    return unflatten(plain, {key: function(t) for key, t in tensors.items()})


def _signature(value: Any, name: str) -> tuple[str, list[tuple[int, int]]]:
    """Return a value that changes when a variable is assigned or edited, without reading tensors from the device."""
    plain, tensors = _split(value, name)
    return repr(plain), [(t.data_ptr(), t._version) for t in tensors.values()]


def _is_equal(a: Any, b: Any) -> bool:
    return side_values.encode({"value": a}) == side_values.encode({"value": b})


def _packed(value: Any, name: str) -> dict[str, Any]:
    has_graph = any(isinstance(t, Tensor) and t.requires_grad for _, t in leaves(value, name))
    return {"value": _mapped(value, name, Tensor.detach), "has_graph": has_graph}
