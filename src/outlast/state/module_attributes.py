"""Float attributes of modules that a script changes during a run, such as a dropout schedule's `p`."""

from collections.abc import Mapping, Sequence

from torch import nn


class ModuleAttributes:
    """Checkpoints float attributes of submodules that a script changes during a run, such as a dropout rate.

    Integers and flags are excluded: they often describe a cache, which a restarted process doesn't have.
    """

    _outlast_label = "ModuleAttributes"
    compared = False
    """Not compared between replica groups, because a forward pass may set an attribute from its own microbatch."""

    def __init__(self, objects: Sequence[object]) -> None:
        self._initial = {
            f"{i}.{path}.{name}": (vars(module), name, value)
            for i, root in enumerate(objects)
            if isinstance(root, nn.Module)
            for path, module in root.named_modules()
            for name, value in vars(module).items()
            if not name.startswith("_") and isinstance(value, int | float) and not isinstance(value, bool)
        }

    def state_dict(self) -> dict[str, float]:
        """Return the submodules' float attributes that differ from their initial values."""
        return {
            key: value
            for key, (attributes, name, initial) in self._initial.items()
            if isinstance(value := attributes.get(name), float) and value != initial
        }

    def load_state_dict(self, changed: Mapping[str, float]) -> None:
        """Set the submodules' attributes to the stored values, and reset all others to their initial values."""
        for key in (changed.keys() | self.state_dict().keys()) & self._initial.keys():
            attributes, name, initial = self._initial[key]
            attributes[name] = changed.get(key, initial)
