"""Tracked values in a checkpoint or a heal."""

import dataclasses
import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

from outlast.core.checkpoint.host_buffer import temporary_like
from outlast.core.checkpoint.serialization import flatten, unflatten
from outlast.core.checkpoint.state_dict import StoredState
from outlast.core.checkpoint.tensor_specs import Allocator, describe
from outlast.core.gradients.numerics.tensor_hash import tensor_from_bytes
from outlast.programs.migrations.tracked_values import without_launcher_frames, without_transformers_flag
from outlast.programs.state.tracking.records import Record

KEY = "tracked"
"""The entry of a state's `plain` metadata, and the prefix of its tensors."""
_VERSION = 3
"""The version of that entry, by which `programs/migrations/` is applied. 0.4.0 wrote 2, and earlier ones none."""


@dataclass(frozen=True)
class TrackedState:
    """What training had changed after some step.

    Attributes:
        records: The changes.
        epoch_starts: The changes as they were when an epoch began, by its number.
        roots: The names of the roots. Under them, whatever has no record had its initial value.
        ignored: The names that aren't tracked, with the reason.
        guards: A flag -> a value that can't be stored and appeared together with it.
        has_early_changes: Whether the records include `EarlyChanges`. Up to 0.5.0, those counted as initial values.
        main_names: The names that are known to belong to the main process, and that a new leader needs.
        hidden_names: See `MainValues.hidden`.
        withheld_names: The values of the stateful objects that are stored without a secret that training has obtained.
        start_times: The result of `StartTimes.export`.
        lost: See `LostValues.problems`.
        expected: See `LostValues.expected`.
        allows_lost: Whether the user has let lost values start afresh at each resume.
    """

    records: Sequence[Record] = ()
    epoch_starts: Mapping[str, Sequence[Record]] = field(default_factory=dict)
    roots: Sequence[str] = ()
    ignored: Mapping[str, str] = field(default_factory=dict)
    guards: Mapping[str, str] = field(default_factory=dict)
    has_early_changes: bool = False
    main_names: Sequence[str] = ()
    hidden_names: Sequence[str] = ()
    withheld_names: Sequence[str] = ()
    start_times: Mapping[str, Sequence[float]] = field(default_factory=dict)
    lost: Mapping[str, str] = field(default_factory=dict)
    expected: Mapping[str, str] = field(default_factory=dict)
    allows_lost: bool = False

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
        specs = stored.facts["plain"][KEY]["tensors"]
        allocator = Allocator(parameters)
        tensors = {spec["name"]: temporary_like(allocator.allocate(spec, torch.device("cpu"))) for spec in specs}
        stored.read_into(tensors)
        tensors |= {alias: tensors[spec["name"]] for spec in specs for alias in spec.get("aliases", ())}
        fields = json.loads(tensors[KEY].numpy().tobytes())
        version = stored.facts["plain"][KEY].get("version", 1)
        if version < 2:
            fields = without_launcher_frames(fields, functions)
        if version < 3:
            fields = without_transformers_flag(fields)
        state = cls(**fields)

        def records(rows: Iterable[Any]) -> list[Record]:
            return [Record(name, text, unflatten(nodes, tensors), *rest) for name, text, nodes, *rest in rows]

        starts = {epoch: records(rows) for epoch, rows in state.epoch_starts.items()}
        return dataclasses.replace(state, records=records(state.records), epoch_starts=starts)
