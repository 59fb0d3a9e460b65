"""Tracked values in a checkpoint or a heal, and the formats in which earlier releases stored them."""

import dataclasses
import json
from collections import defaultdict, deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

from outlast.checkpoint.serialization import flatten, unflatten
from outlast.checkpoint.state_dict import StoredState
from outlast.checkpoint.tensor_specs import Allocator, describe
from outlast.data.streams.hidden_state import GENERATORS
from outlast.state.object_keys import object_key
from outlast.state.tracking.objects import MISSING, assign, fill, resolve
from outlast.state.tracking.records import Record

KEY = "tracked"
"""The entry of a state's `plain` metadata, and the prefix of its tensors."""


@dataclass(frozen=True)
class TrackedState:
    """What training had changed after some step.

    Attributes:
        records: The changes.
        epoch_starts: The changes as they were when an epoch began, by its number.
        roots: The names of the roots. Under them, whatever has no record had its initial value.
        ignored: The names that aren't tracked, with the reason.
        guards: A flag -> a value that can't be stored and appeared together with it.
    """

    records: Sequence[Record] = ()
    epoch_starts: Mapping[str, Sequence[Record]] = field(default_factory=dict)
    roots: Sequence[str] = ()
    ignored: Mapping[str, str] = field(default_factory=dict)
    guards: Mapping[str, str] = field(default_factory=dict)

    def export(self) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Return tensors and metadata for `read`. The records' text is a tensor too, because it may be long."""
        tensors = dict[str, Tensor]()

        def rows(records: Iterable[Record], prefix: str) -> list[Any]:
            return [r._replace(tensors=flatten([*r.tensors], f"{KEY}.{prefix}{r.name}", tensors)) for r in records]

        starts = {epoch: rows(records, f"epoch {epoch}.") for epoch, records in self.epoch_starts.items()}
        text = json.dumps(vars(self) | {"records": rows(self.records, ""), "epoch_starts": starts})
        tensors[KEY] = torch.frombuffer(bytearray(text, "ascii"), dtype=torch.uint8)
        specs = [{key: v for key, v in spec.items() if key != "view"} for spec in describe(tensors, {})]
        return {spec["name"]: tensors[spec["name"]] for spec in specs}, {"tensors": specs}

    @classmethod
    def read(cls, stored: StoredState, parameters: Iterable[Tensor]) -> "TrackedState":
        """Read a state into host memory, except for sharded tensors. All ranks call this together."""
        if KEY not in stored.facts["plain"]:
            return cls()
        specs, allocator = stored.facts["plain"][KEY]["tensors"], Allocator(parameters)
        stored.read_into(tensors := {spec["name"]: allocator.allocate(spec, torch.device("cpu")) for spec in specs})
        tensors |= {alias: tensors[spec["name"]] for spec in specs for alias in spec.get("aliases", ())}
        state = cls(**json.loads(tensors[KEY].numpy().tobytes()))

        def records(rows: Iterable[Any]) -> list[Record]:
            return [Record(name, text, unflatten(nodes, tensors), *rest) for name, text, nodes, *rest in rows]

        starts = {epoch: records(rows) for epoch, rows in state.epoch_starts.items()}
        return dataclasses.replace(state, records=records(state.records), epoch_starts=starts)


class EarlierFormat:
    """A stateful object that receives the attributes which an earlier release stored, and keeps its key in use.

    Args:
        owners: The objects that the stored paths begin with.
    """

    compared = followed = False

    def __init__(self, owners: Mapping[str, Any]) -> None:
        self.owners, self.values = owners, dict[str, Any]()

    def state_dict(self) -> dict[str, Any]:
        """Return the loaded values, until a step is committed."""
        return self.values

    def load_state_dict(self, values: Mapping[str, Any]) -> None:
        """Hold stored values for `apply`."""
        self.values = dict(values)

    def apply(self) -> None:
        """Assign the loaded values."""
        for path, value in self.values.items():
            self._assign(path, value)

    def _assign(self, path: str, value: Any) -> None:
        root = max((name for name in self.owners if path.startswith(f"{name}.")), key=len, default="")
        *parents, name = filter(None, path[len(root) :].split("."))
        if (owner := resolve(self.owners, (root, *parents))) is not MISSING:
            assign(owner, name, _merged(getattr(owner, name, None), value))


class ModuleAttributes(EarlierFormat):
    """The float attributes of layers."""

    _outlast_label = "ModuleAttributes"


class OmittedAttributes(EarlierFormat):
    """The counters and flags that a `state_dict()` omitted."""

    _outlast_label = "OmittedAttributes"


class ScriptAttributes(EarlierFormat):
    """The plain attributes of a custom loop's layers and optimizers."""

    _outlast_label = "ScriptAttributes"

    def _assign(self, path: str, value: Any) -> None:
        present, stored = resolve(self.owners, path.split(".")), value["value"]
        if value["in_place"] and isinstance(present, Tensor):
            fill(present, stored)
        else:
            super()._assign(path, stored)


def earlier_formats(model: Any, others: Sequence[Any]) -> tuple[EarlierFormat, ...]:
    """Return the objects that receive the attributes of a model and the other arguments of `outlast.run`."""
    named = {"model": model} | {object_key(i, o): o for i, o in enumerate(others)}
    unwrapped = {
        key: o.module if isinstance(o, torch.nn.parallel.DistributedDataParallel) else o for key, o in named.items()
    }
    by_position = {str(i): o for i, o in enumerate(named.values())}
    return ModuleAttributes(by_position), ScriptAttributes(unwrapped), OmittedAttributes({})


def _merged(present: Any, value: Any) -> Any:
    """Convert a stored value to the types of the present one, in place where possible."""
    if isinstance(value, dict) and "state_dict()" in value:
        if hasattr(present, "load_state_dict"):
            present.load_state_dict(value["state_dict()"])
        return present
    if isinstance(value, Tensor):
        value = value.detach().to(present.device if isinstance(present, Tensor) else value.device, copy=True)
    elif isinstance(value, dict) and isinstance(present, dict):
        get = present.__getitem__ if isinstance(present, defaultdict) and present.default_factory else present.get
        value = {key: _merged(get(key), item) for key, item in value.items()}
    elif isinstance(value, list | deque) and isinstance(present, list | deque):
        value = [_merged(present[i] if i < len(present) else None, item) for i, item in enumerate(value)]
    else:
        return value
    if isinstance(value, Tensor) and not isinstance(present, GENERATORS):
        return value
    fill(present, value)
    return present
