"""The options that each integration's `survive` forwards to `outlast.run`."""

from collections.abc import Mapping
from typing import Any

_CURRENT_NAMES = {"save_every": "checkpoint_every", "units": "microbatches"}


def with_current_names(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options with old argument names replaced, so that they can be merged with an integration's own.

    An option that is given under both names is left as it is, for `outlast.run` to reject. A single name in
    `allow_change` becomes a list.
    """
    renamed = {old: new for old, new in _CURRENT_NAMES.items() if new not in options}
    current = {renamed.get(name, name): value for name, value in options.items()}
    if isinstance(name := current.get("allow_change"), str):
        current["allow_change"] = [name]
    return current
