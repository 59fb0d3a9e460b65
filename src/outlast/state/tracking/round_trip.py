"""Shows that a recorded value would come back, by decoding it in the process that has encoded it."""

import json
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from typing import Any

import torch
from torch import Tensor

from outlast.state.tracking.objects import MISSING, Kind
from outlast.state.tracking.records import RecordReader, RecordWriter
from outlast.state.tracking.snapshot import Change, Snapshot
from outlast.state.value_encoding import Decoder, UnsupportedValue


class CheckedWriter(RecordWriter):
    """A writer that decodes each value whose name has new types, as a restarted process would.

    Args:
        verified: The results of earlier round trips, by name and types. New ones are added.
        args: The arguments of `RecordWriter`.
    """

    def __init__(self, verified: dict[Any, str], *args: Any) -> None:
        super().__init__(*args)
        self._verified = verified

    def _round_trip(self, change: Change, text: str) -> str:
        name = change.entry.name if change.entry.kind is Kind.DICT else self._name
        if (key := (name, frozenset(type(value) for value, *_ in self._seen.values()))) not in self._verified:
            lost = self._trial.first_lost(change, json.loads(text)[2], self.tensors)
            self._verified[key] = "" if lost is MISSING else f"holds an object of type {type(lost).__name__}"
        return self._verified[key]

    @cached_property
    def _trial(self) -> "TrialReader":
        return TrialReader(self._snapshot, self._saved, self._originals)


class TrialReader(RecordReader):
    """Rebuilds a value without changing the program: it copies no large tensor, and runs no factory or finalizer."""

    def __init__(self, snapshot: Snapshot, saved: Mapping[str, Any], originals: Mapping[tuple[str, int], Any]) -> None:
        super().__init__(snapshot, saved)
        self._originals = originals

    def first_lost(self, change: Change, plain: Any, tensors: Sequence[Tensor]) -> Any:
        """Return a part of a change's value that can't be rebuilt or comes back as another type, or `MISSING`."""
        self._name, self._decoder, self._tensors, target = change.name, Decoder(()), iter(tensors), change.entry.value
        self._factories, self._lost = [target.default_factory] if isinstance(target, defaultdict) else [], MISSING
        try:
            self._decode(plain, change.entry.contents if change.action == "fill" else change.old)
        except Exception:  # also from the user's `__hash__`
            return change.value if self._lost is MISSING else self._lost
        return MISSING

    def _is_new(self, present: Any) -> bool:
        return False

    def _decode(self, plain: Any, present: Any = MISSING, created: Callable[[Any], Any] = id) -> Any:
        match plain:
            case ["large tensor", _]:
                return next(self._tensors, torch.empty(0, device="cpu")).detach()
            case ["with factory", ["keep"], _] if self._factories and not isinstance(present, defaultdict):
                return super()._decode(plain, defaultdict(dict))
            case ["same", name, number]:
                return self._originals[name, number]
            case ["new", number, _]:
                outer, self._lost = self._lost, (original := self._originals[self._name, number])
                value = original if hasattr(type(original), "__del__") else super()._decode(plain, present)
                if type(value) is not type(original) and not isinstance(value, Tensor):
                    raise UnsupportedValue
                self._lost = outer
                return value
            case _:
                return super()._decode(plain, present, created)
