"""Comparison of two encoded states that ignores what a `load_state_dict` may normalize."""

from collections.abc import Callable, Iterator
from typing import Any

from outlast.utils.messages.credentials import reveal

_SEQUENCES = ("tuple", "deque", "set", "sparse")
_WRAPPERS = ("array", "expand", "view_as_complex", "state_dict")


def differences(stored: Any, loaded: Any, path: str, same_tensor: Callable[[str, str], bool]) -> Iterator[str]:
    """Yield the paths at which a loaded state lacks or contradicts a stored value.

    The types of containers and numbers, the order of keys and additional keys are ignored.

    Args:
        stored: The stored state, as encoded by `flatten`.
        loaded: The state after loading, in the same encoding.
        path: The prefix of the yielded paths.
        same_tensor: Given the names of a stored and a loaded tensor, returns whether they are equal.
    """
    stored = _content(stored)
    loaded = _content(loaded)
    match stored, loaded:
        case {"tensor": one}, {"tensor": other}:
            if not same_tensor(one, other):
                yield path
        case {"dict": items}, {"dict": others}:
            found = {_key(key): value for key, value in others}
            for key, value in items:
                if _key(key) in found:
                    yield from differences(value, found[_key(key)], f"{path}.{key}", same_tensor)
                else:
                    yield f"{path}.{key}"
        case list(), list() if len(stored) == len(loaded):
            for i, (one, other) in enumerate(zip(stored, loaded, strict=True)):
                yield from differences(one, other, f"{path}.{i}", same_tensor)
        case _ if stored != loaded and repr(stored) != repr(loaded):  # NaN equals NaN here
            yield path


def _content(node: Any) -> Any:
    if not isinstance(node, dict):
        return reveal(node) if type(node) is str else node  # an earlier release has stored the secret itself
    if "attributes" in node:
        return {"dict": node["attributes"]}
    if "device" in node:
        return "device"  # a run may resume on another device
    key = next((key for key in ("value", *_SEQUENCES, *_WRAPPERS) if key in node), None)
    return _content(node[key]) if key else node


def _key(node: Any) -> str:
    node = _content(node)
    if isinstance(node, list):
        return repr([_key(element) for element in node])
    return repr(sorted(node.items()) if isinstance(node, dict) else node)
