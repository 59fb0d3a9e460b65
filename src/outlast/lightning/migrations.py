"""The attributes in the checkpoints of numerics 0.2.0, which Lightning's integration stored in a format of its own."""

from collections import deque
from collections.abc import Mapping
from typing import Any

from outlast.programs.effects.record import Write
from outlast.programs.migrations.tracked_values import TRANSFORMERS_HOOK_FLAG
from outlast.programs.state.tracking.objects import MISSING, resolve
from outlast.programs.state.tracking.tracker import StateTracker
from outlast.programs.state.value_encoding import decode


def assign_earlier_attributes(
    values: Mapping[str, Any], epoch: int | None, owners: dict[str, Any], loader: Any, tracker: StateTracker
) -> None:
    """Assign the stored attributes, or those with which an epoch began.

    Args:
        values: The stored state of `UserAttributes`.
        epoch: That epoch, or None.
        owners: The objects that the stored paths begin with, except for the loader's.
        loader: The training loader.
        tracker: Has the program's values from before training.
    """
    roots = owners | {name: getattr(loader, name, loader) for name in ("dataset", "collate_fn", "sampler")}
    changes = [*_decode(*values["changes"]), *(_decode(*encoded) for _, encoded in values["data"])]
    changes += [change for number, text in values["epochs"] if number == epoch for change in _decode(text)]
    incomplete = {
        path[:-1] for path in _decode(values["unencoded"]) if any(resolve(roots, path) is v for v in (None, MISSING))
    }
    for path, action, value in changes:
        if path[-1] == TRANSFORMERS_HOOK_FLAG:
            continue
        if action == "append" and isinstance(present := resolve(roots, path), list | deque):
            action = "fill"
            value = [*getattr(tracker.program.initial.entries.get(id(present)), "contents", ()), *value]
        if not (isinstance(value, bool) and path[:-1] in incomplete):  # it may mean that the missing object exists
            Write(path, action, value).apply(roots)


def _decode(text: str, tensors: Any = ()) -> Any:
    return decode((text, tensors))
