"""Reads the attributes of layers and other objects from the checkpoints of earlier releases.

Those releases stored the attributes in stateful objects of their own. These objects keep their positions in a
checkpoint, because an object's key contains its position, and the keys are part of the digest.
"""

from collections import defaultdict, deque
from collections.abc import Mapping, Sequence
from typing import Any

from torch import Tensor

from outlast.core.gradients.numerics.rng import GENERATORS
from outlast.programs.migrations.tracked_values import TRANSFORMERS_HOOK_FLAG
from outlast.programs.state.object_keys import named_objects
from outlast.programs.state.tracking.objects import MISSING, assign, fill, resolve


class EarlierFormat:
    """A stateful object that receives the attributes which an earlier release stored, and keeps its key in use.

    Args:
        owners: The objects that the stored paths begin with.
    """

    compared = followed = False

    def __init__(self, owners: Mapping[str, Any]) -> None:
        self.owners = owners
        self.values = dict[str, Any]()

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
        if name != TRANSFORMERS_HOOK_FLAG and (owner := resolve(self.owners, (root, *parents))) is not MISSING:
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
        present = resolve(self.owners, path.split("."))
        stored = value["value"]
        if value["in_place"] and isinstance(present, Tensor):
            fill(present, stored)
        else:
            super()._assign(path, stored)


def earlier_formats(model: Any, others: Sequence[Any]) -> tuple[EarlierFormat, ...]:
    """Return the objects that receive the attributes of a model and the other arguments of `outlast.run`."""
    by_position = {str(i): o for i, o in enumerate([model, *others])}
    return ModuleAttributes(by_position), ScriptAttributes(named_objects(model, others)), OmittedAttributes({})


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
