"""Applying a script's deliberately changed hyperparameters to the state that it resumes.

A checkpoint holds the `state_dict()` of optimizers and schedulers, so loading it alone would restore the old values.
"""

from collections.abc import Mapping
from typing import Any

from outlast.programs.state.object_keys import unique_labels

Changes = Mapping[str, tuple[Any, Any]]
"""Name of a fingerprint entry -> the `repr` of its old and of its new initial value."""


def apply_changes(saved: Mapping[str, Any], initial: Mapping[str, Any], changes: Changes) -> dict[str, Any]:
    """Return a checkpoint's non-tensor state, updated with the hyperparameter changes that `allow_change` permits.

    A value that training left at its old initial value takes the new one. A scheduled learning rate is scaled with
    its base rate. Any other value that training has changed is state, and keeps the checkpoint's value.

    Args:
        saved: The checkpoint's values, in the format of `CapturedState.plain`.
        initial: The values that this process started with, in the same format.
        changes: The changes that `allow_change` permits.
    """
    names = dict(zip(initial, unique_labels([key.partition(".")[2] for key in initial]), strict=True))
    return {
        key: _apply(values, initial[key], names[key], changes) if key in initial else values
        for key, values in saved.items()
    }


def _apply(saved: Any, initial: Any, name: str, changes: Changes) -> Any:
    old = _scalar(saved)
    if name in changes and not isinstance(old, dict | list) and _is_written_as(old, changes[name][0]):
        return initial
    match saved, initial:
        case {"dict": items}, {"dict": initial_items}:
            return {**saved, "dict": _apply_to_items(items, initial_items, name, changes)}
        case {"tuple": items}, {"tuple": initial_items}:
            return {**saved, "tuple": _apply(items, initial_items, name, changes)}
        case list(), list() if len(saved) == len(initial):
            return [_apply(saved[i], initial[i], f"{name}.{i}", changes) for i in range(len(saved))]
    return initial if _is_replaced(name, changes) else saved


def _apply_to_items(items: list[Any], initial_items: list[Any], name: str, changes: Changes) -> list[Any]:
    """Apply hyperparameter changes to a saved dict's items, adding or removing changed keys such as milestones."""
    start = {repr(key): value for key, value in initial_items}
    present = {repr(key) for key, _ in items}
    new = [
        [key, _apply(value, start[repr(key)], f"{name}.{key}", changes) if repr(key) in start else value]
        for key, value in items
        if repr(key) in start or f"{name}.{key}" not in changes
    ]
    new += [[key, value] for key, value in initial_items if repr(key) not in present and f"{name}.{key}" in changes]
    before, after, first = ({str(k): _scalar(v) for k, v in each} for each in (items, new, initial_items))
    if ".param_groups." in name and isinstance(before.get("lr"), float):
        rate = _learning_rate(before, after, first, changes.get(f"{name}.lr"))
        return [[key, rate if key == "lr" and rate != after["lr"] else value] for key, value in new]
    return new


def _scalar(node: Any) -> Any:
    """Convert an encoded NumPy scalar to a Python number. Return other values unchanged."""
    return node["value"] if isinstance(node, dict) and "numpy" in node else node


def _is_written_as(value: Any, text: str | None) -> bool:
    return text is not None and text in (repr(value), f"np.float64({value!r})")


def _is_replaced(name: str, changes: Changes) -> bool:
    """Return whether the hyperparameter collection `name` has gained or lost entries since the checkpoint."""
    return any(key.startswith(f"{name}.") and None in values for key, values in changes.items())


def _learning_rate(
    old: Mapping[str, Any], new: Mapping[str, Any], start: Mapping[str, Any], change: tuple[Any, Any] | None
) -> float:
    """Return the learning rate with which a parameter group resumes, scaled by any change to its base rate.

    `old` is the group as saved, `new` has the allowed changes applied, and `start` is the group as this process built
    it.
    """
    if isinstance(base := old.get("initial_lr"), float) and base:
        return old["lr"] * (new["initial_lr"] / base)
    if change and new["lr"] == old["lr"] and repr(start["lr"]) == change[1] and float(change[0] or 0):
        return old["lr"] * (start["lr"] / float(change[0]))  # ReduceLROnPlateau, or a schedule written by hand
    return new["lr"]
