"""Tracked values in a checkpoint or a heal."""

import dataclasses
import json
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

from outlast.config.launch_context import launch_context
from outlast.gradients.numerics.tensor_hash import tensor_from_bytes
from outlast.state.checkpoint.serialization import flatten, unflatten
from outlast.state.checkpoint.state_dict import StoredState
from outlast.state.checkpoint.tensor_specs import Allocator, describe
from outlast.state.tracking.records import Record

KEY = "tracked"
"""The entry of a state's `plain` metadata, and the prefix of its tensors."""
_VERSION = 2
"""Marks that entry as newer than 0.3.0, which wrote no version, and counted the launcher's frames as the program's."""
_FORK_SERVER_FUNCTIONS = ("main", "serve", "_handle_request", "_run_rank")
"""The functions through which `outlast launch` started a program up to 0.3.0."""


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
        tensors[KEY] = tensor_from_bytes(text.encode())
        specs = [{key: v for key, v in spec.items() if key != "view"} for spec in describe(tensors, {})]
        return {spec["name"]: tensors[spec["name"]] for spec in specs}, {"tensors": specs, "version": _VERSION}

    @classmethod
    def read(cls, stored: StoredState, parameters: Iterable[Tensor], functions: Sequence[str]) -> "TrackedState":
        """Read a state into host memory, except for sharded tensors. All ranks call this together.

        Args:
            stored: The checkpoint or the peer's state.
            parameters: The model's parameters.
            functions: The names of the program's functions that are on the stack.
        """
        if KEY not in stored.facts["plain"]:
            return cls()
        specs, allocator = stored.facts["plain"][KEY]["tensors"], Allocator(parameters)
        stored.read_into(tensors := {spec["name"]: allocator.allocate(spec, torch.device("cpu")) for spec in specs})
        tensors |= {alias: tensors[spec["name"]] for spec in specs for alias in spec.get("aliases", ())}
        fields = json.loads(tensors[KEY].numpy().tobytes())
        if "version" not in stored.facts["plain"][KEY]:
            for function in _launcher_functions(fields["roots"], functions):
                fields = _without_outermost_frame(fields, function)
        state = cls(**fields)

        def records(rows: Iterable[Any]) -> list[Record]:
            return [Record(name, text, unflatten(nodes, tensors), *rest) for name, text, nodes, *rest in rows]

        starts = {epoch: records(rows) for epoch, rows in state.epoch_starts.items()}
        return dataclasses.replace(state, records=records(state.records), epoch_starts=starts)


def _launcher_functions(roots: Sequence[str], functions: Sequence[str]) -> Sequence[str]:
    """Return the launcher's functions among an earlier release's `roots`, given the program's own on the stack."""
    if all(f"{function}()" in roots for function in _FORK_SERVER_FUNCTIONS):
        return _FORK_SERVER_FUNCTIONS
    # `python -m outlast.script` has only added a function named `main`, and plain `python` nothing.
    num_stored = sum(root.lstrip("'") == "main()" for root in roots)
    return ["main"] if launch_context.plan.program and num_stored > max(1, functions.count("main")) else []


def _without_outermost_frame(fields: Mapping[str, Any], function: str) -> dict[str, Any]:
    """Return the fields of a state's JSON, as if the outermost frame of a function had not been on the stack.

    A frame's name has an apostrophe for each outer frame with the same function name, so `'main()` becomes `main()`.
    """

    def of_other_frames(rows: Iterable[Any]) -> list[Any]:
        return [row for row in rows if not row[0].startswith(f"{function}().")]

    kept = {
        **fields,
        "records": of_other_frames(fields["records"]),
        "epoch_starts": {epoch: of_other_frames(rows) for epoch, rows in fields["epoch_starts"].items()},
        "roots": [root for root in fields["roots"] if root != f"{function}()"],
    }
    # The name is a whole string, or begins a variable's name. A record's text is JSON within the JSON.
    first_apostrophe = rf"(?<=\")'(?='*{function}\(\)[.\"\\])"
    return json.loads(re.sub(first_apostrophe, "", json.dumps(kept)))
