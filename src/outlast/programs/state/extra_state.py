"""The entries of a model's `state_dict()` that aren't its parameters and buffers.

Those of a frozen layer, such as the scales of a quantized weight, are treated like its weight. A step doesn't read
them, a digest does, and a checkpoint holds only their hashes for as long as they don't change.
"""

from collections.abc import Container, Mapping
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.tensor import DTensor

from outlast.core.checkpoint.serialization import memory_of
from outlast.core.parallel.shards import detached_shard
from outlast.programs.state.constant_tensors import content_hashes
from outlast.programs.state.deepspeed_state import is_partitioned
from outlast.programs.state.fsdp1_state import Fsdp1Wrappers
from outlast.utils.module_wrappers import unwrapped_name

_PLAIN = dict(vars(nn.Module))


class ExtraState:
    """Reads a model's extra entries, from as few of its modules as possible.

    Args:
        model: The model, in its initial state.
        registered: Its parameters and persistent buffers, by their names in the state.
        fsdp1: Its FSDP1 wrappers.

    Attributes:
        newest: The frozen layers' entries as they were last read.
        may_differ: Whether to load a state whose frozen layers began with other entries.
    """

    def __init__(self, model: nn.Module, registered: Mapping[str, Tensor], fsdp1: Fsdp1Wrappers) -> None:
        self._model = model
        self._fsdp1 = fsdp1
        self._has_changed = False
        self.may_differ = False
        self._keeps_parameters = any(map(is_partitioned, model.parameters()))
        """Whether entries must not be detached, because only their identity shows that they are parameters."""
        names = {id(t): name for name, t in registered.items()}
        self._layers = {
            _prefix(path): [names.get(id(p), "") for p in own]
            for path, layer in model.named_modules(prefix="model", remove_duplicate=False)
            if _overrides(type(layer), "_save_to_state_dict") and not _overrides(type(layer), "get_extra_state")
            if not len(layer._modules) and (own := [*layer.parameters()]) and not any(p.requires_grad for p in own)
        }
        """The names of each frozen layer's parameters, by the prefix of its keys without wrappers."""
        self.newest = self.of_frozen(self.read_all(registered), registered) if self._layers else {}
        self._hashes = {unwrapped_name(key): h for key, h in _hashes(self.newest).items()}
        unhashed = [key for key, value in self._hashes.items() if not value]
        self._layers = {p: names for p, names in self._layers.items() if not any(k.startswith(p) for k in unhashed)}

    def frozen(self, constant: Container[str]) -> tuple[str, ...]:
        """Return the key prefixes of the layers whose parameters are all still among the `constant` ones."""
        return tuple(prefix for prefix, names in self._layers.items() if all(name in constant for name in names))

    def of_frozen(self, entries: Mapping[str, Any], constant: Container[str]) -> dict[str, Any]:
        """Return those of the entries that belong to the frozen layers, and keep them as `newest`."""
        frozen = self.frozen(constant)
        self.newest = {key: v for key, v in entries.items() if frozen and unwrapped_name(key).startswith(frozen)}
        return self.newest

    def read_all(self, registered: Mapping[str, Tensor]) -> dict[str, Any]:
        """Return all extra entries."""
        with self._fsdp1.local_state_dicts():
            state = self._model.state_dict(keep_vars=True) if self._keeps_parameters else self._model.state_dict()
        return extra_state(state, registered)

    def read(
        self, modules: Mapping[str, nn.Module], registered: Mapping[str, Tensor], constant: Container[str]
    ) -> tuple[dict[str, Any], dict[str, Any] | None]:
        """Return the extra entries without the frozen layers', and all of them if they had to be read."""
        kinds = set(map(type, modules.values()))
        if self._has_changed or not _is_separable(modules, kinds, registered):
            entries = self.read_all(registered)
            omitted = self.of_frozen(entries, constant)
            return {key: value for key, value in entries.items() if key not in omitted}, entries
        adding = {kind for kind in kinds if _overrides(kind, "_save_to_state_dict", "get_extra_state")}
        frozen = set(self.frozen(constant))
        state = dict[str, Any]()
        if adding and any(type(m) in adding and _prefix(path) not in frozen for path, m in modules.items()):
            for path, module in self._model.named_modules(prefix="model", remove_duplicate=False):
                if type(module) in adding and _prefix(path) not in frozen:
                    module._save_to_state_dict(state, f"{path}.".removeprefix("model."), self._keeps_parameters)
        return extra_state(state, registered), None

    def unchanged(self) -> dict[str, str]:
        """Return the hashes of those of the `newest` entries that have their initial content.

        If another has changed, each capture reads them all from now on, because a peer may ask in mid-step.
        """
        hashes = _hashes(self.newest)
        unchanged = {key: h for key, h in hashes.items() if h and h == self._hashes.get(unwrapped_name(key))}
        self._has_changed |= len(unchanged) < len(hashes)
        return unchanged


def _hashes(entries: Mapping[str, Any]) -> dict[str, str]:
    """Return a hash of each plain dense tensor that is the same on any device, and "" for each other value."""
    dense = {key: t for key, t in entries.items() if type(t) is Tensor and t.layout == torch.strided}
    plain = {key: t for key, t in dense.items() if not (t.is_meta or t.is_quantized)}
    return dict.fromkeys(entries, "") | content_hashes(plain, on_gpu=True)


def _prefix(path: str) -> str:
    return unwrapped_name(f"{path}.").removeprefix("model.")


def _overrides(kind: type, *methods: str) -> bool:
    return any(getattr(kind, name) is not _PLAIN[name] for name in methods)


def _is_separable(modules: Mapping[str, nn.Module], kinds: set[type], registered: Mapping[str, Tensor]) -> bool:
    """Return whether extra entries can come only from a class's `_save_to_state_dict` or `get_extra_state`."""
    subclasses: set[Any] = {*map(type, registered.values())} - {DTensor}  # `detach` may give them another storage
    return not (
        any(kind.__torch_dispatch__ is not vars(Tensor)["__torch_dispatch__"] for kind in subclasses)
        or any(_overrides(kind, "state_dict", "named_modules", "named_parameters") for kind in kinds)
        or any(
            v.get("_state_dict_hooks", True)
            or v["_state_dict_pre_hooks"]
            or "state_dict" in v
            or "_save_to_state_dict" in v
            for v in map(vars, modules.values())
        )
    )


def extra_state(state: Mapping[str, Any], registered: Mapping[str, Tensor]) -> dict[str, Any]:
    """Return the entries of a module's `state_dict()` that aren't just its parameters and buffers."""
    extra = {key: value for key, value in state.items() if not is_same_memory(value, registered.get(f"model.{key}"))}
    extra = {key: value for key, value in extra.items() if not is_partitioned(value)}
    if any(isinstance(value, Tensor) for value in extra.values()):  # tied weights, or keys that a wrapper renames
        known = {_identity(t) for t in registered.values()}
        extra = {key: v for key, v in extra.items() if not (isinstance(v, Tensor) and _identity(v) in known)}
    return extra


def is_same_memory(value: Any, t: Tensor | None) -> bool:
    """Return whether a value is a tensor with the same memory as `t`."""
    return t is not None and isinstance(value, Tensor) and _identity(value) == _identity(t)


def _identity(t: Tensor) -> tuple[Any, ...]:
    if t.layout == torch.strided:
        return memory_of(detached_shard(t) if t.requires_grad and type(t) is not nn.Parameter else t)
    return memory_of((t._values() if t.is_sparse else t.detach().values()).detach())
