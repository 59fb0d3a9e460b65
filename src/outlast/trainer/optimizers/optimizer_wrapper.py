"""Wrappers that step a `Trainer`'s optimizer and expose its state for hashing, checkpoints and recovery from peers.

A parameter's optimizer state is stored as `optimizer.PARAMETER.KEY`. The built-in optimizers have all of these tensors
from the start, and no other state. A custom optimizer creates its state when it would in plain PyTorch, so its
`state_dict()` is described in the metadata, from which another process rebuilds it.
"""

import inspect
import re
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from numbers import Real
from typing import Any

import torch
import xxhash
from torch import Tensor, nn
from torch.distributed.tensor import DTensor
from torch.optim import Optimizer

from outlast.core.checkpoint.serialization import References, flatten, unflatten
from outlast.core.checkpoint.state_dict import StoredState, named_state
from outlast.core.checkpoint.tensor_specs import Allocator, Spec, describe
from outlast.core.gradients.numerics.rng import seed_torch
from outlast.core.gradients.numerics.tensor_hash import dtype_named
from outlast.core.parallel import Ranks
from outlast.errors import ConfigError, DataError, UserError
from outlast.programs.state.constant_tensors import content_hashes
from outlast.programs.state.export_restore import load_object
from outlast.programs.state.fingerprint.initial_state import leaves
from outlast.programs.state.optimizer_state import set_groups
from outlast.programs.state.state_diff import differences

_PARAMETER_STATE = re.compile(r"optimizer\.state\.(\d+)\.(.+)", re.DOTALL)

ParamGroupNames = Sequence[Sequence[str]]
"""The names of each parameter group's parameters; "" for one that isn't the model's."""


class TrainerOptimizer:
    """Steps the optimizer that `optimizer.name` selects, and exposes its state for checkpoints."""

    def __init__(self, optimizer: Optimizer, model: nn.Module) -> None:
        self.optimizer = optimizer
        self._model = model
        self._frozen = [p for p in model.parameters() if not p.requires_grad]

    def step(self, number: int) -> None:
        """Step the optimizer. `number` is the training step, counted from 1."""
        self.optimizer.step()

    def state(self) -> dict[str, Tensor]:
        """Return the tensors of the model and the optimizer, sorted by name."""
        return named_state(self._model, self.optimizer)

    def hashed_values(self) -> dict[str, Tensor]:
        """Return a hash of the Python values in the optimizer's state as a named tensor, or nothing if it has none."""
        return {}

    def facts(self) -> dict[str, Any]:
        """Return the JSON metadata that `load` needs besides the tensors."""
        return {}

    def load(self, stored: StoredState, state: Mapping[str, Tensor]) -> None:
        """Load a checkpoint or a peer's state into `state`, the trainer's current tensors."""
        stored.read_all_into(state)

    @contextmanager
    def checking_backward(self, accumulated: Sequence[Tensor]) -> Iterator[None]:
        """Context manager for a backward pass, which must not produce a gradient that the accumulator would miss.

        Raises:
            UserError: A parameter outside `accumulated` received a gradient.
        """
        known = set(map(id, accumulated))
        groups = [self._frozen, *(group["params"] for group in self.optimizer.param_groups)]
        others = [p for group in groups for p in group if id(p) not in known and p.grad is None]
        yield
        for p in others:
            if p.grad is not None:
                name = next((name for name, q in self._model.named_parameters() if q is p), "an optimizer's parameter")
                raise UserError(
                    f"{name} has a gradient, but wasn't a trainable parameter of the model when the trainer was "
                    "built: create it in build_model() with requires_grad=True, and freeze or unfreeze it in loss(), "
                    "depending on the step"
                )


class CustomOptimizer(TrainerOptimizer):
    """Wraps an arbitrary optimizer that a subclass's `build_optimizer` returned.

    Args:
        optimizer: The optimizer, before its first step.
        model: The parallelized model.
        ranks: This replica group's ranks.
        seed: The run's seed.

    Raises:
        UserError: The optimizer needs a closure, or its state can't be serialized.
    """

    def __init__(self, optimizer: Optimizer, model: nn.Module, ranks: Ranks, seed: int) -> None:
        super().__init__(optimizer, model)
        self._label = type(optimizer).__name__
        self._ranks = ranks
        self._seed = seed
        closure = inspect.signature(optimizer.step).parameters.get("closure")
        if closure is not None and closure.default is closure.empty:
            raise ConfigError(
                f"{self._label}.step() needs a closure, but Trainer computes one gradient per step: use another "
                "optimizer, or a custom loop with outlast.run"
            )
        self._parameters: dict[str, Tensor] = dict(model.named_parameters())
        self._references = References({})
        self._references.set_parameters(self._parameters)
        self._flatten()
        self._references.close()
        self._options = [
            {key: value for key, value in group.items() if isinstance(value, int | float | str | tuple | None)}
            for group in optimizer.param_groups
        ]
        self._group_state = set[str]()
        """Keys of the parameter groups' entries that `step()` has changed. These are state, and not options."""

    def step(self, number: int) -> None:
        """Step the optimizer with the same RNG seed on every group. Gradients are cloned, in case it keeps them."""
        for p in self._parameters.values():
            if p.grad is not None:
                p.grad = p.grad.clone()  # the accumulator reuses its buffer in the next step
        seed_torch(xxhash.xxh3_64_intdigest(f"optimizer {self._seed} {number}".encode()) >> 1)
        before = [{key: _scalars(v) for key, v in g.items() if key != "params"} for g in self.optimizer.param_groups]
        self.optimizer.step()
        for group, old in zip(self.optimizer.param_groups, before, strict=False):
            self._group_state |= {key for key in group.keys() - {"params"} if _scalars(group[key]) != old.get(key, {})}

    def hashed_values(self) -> dict[str, Tensor]:
        """Return a hash of the numbers and strings in the optimizer's state as a named tensor, if there are any."""
        if not getattr(self.optimizer, "verified", True):
            return {}  # an unverified optimizer's values may differ after a load
        state = dict(self.optimizer.state_dict())
        groups = state.pop("param_groups", ())
        values = _scalars([state, [{key: group.get(key) for key in self._group_state} for group in groups]])
        hashed = xxhash.xxh3_64_intdigest(ascii(sorted(values.items())).encode())
        return {"optimizer values": torch.tensor([hashed >> 1], device="cpu")} if values else {}

    def state(self) -> dict[str, Tensor]:
        """Return the model's tensors and the optimizer's tensors without aliases, sorted by name."""
        model = named_state(self._model)
        optimizer_tensors = self._flatten()[1]
        groups = self._groups()
        names = [spec["name"] for spec in describe(model | optimizer_tensors, {}) if spec["name"] in optimizer_tensors]
        return dict(sorted((model | {_stored_name(name, groups): optimizer_tensors[name] for name in names}).items()))

    def facts(self) -> dict[str, Any]:
        """Return the optimizer's `state_dict()` as JSON, with descriptions of all tensors."""
        node, optimizer_tensors = self._flatten()
        described = {
            "state_dict": node,
            "tensors": describe(named_state(self._model) | optimizer_tensors, {}),
            "groups": self._groups(),
            "options": [{key: repr(value) for key, value in options.items()} for options in self._options],
            "group state": sorted(self._group_state),
            "device": self._ranks.device.type,
        }
        return {"optimizer": described}

    def load(self, stored: StoredState, state: Mapping[str, Tensor]) -> None:
        """Load the model's tensors in place, and the optimizer's state through its `load_state_dict()`.

        Raises:
            UserError: The stored state doesn't match the model, or the optimizer didn't restore it.
        """
        metadata = stored.facts.get("optimizer") or self._describe_tensors_only(stored)
        groups = metadata["groups"]
        if missing := [name for group in groups for name in group if name and name not in self._parameters]:
            raise DataError(f"{stored.source}: {missing[0]} is not in this model; use the run's own config")
        tensors = self._allocate(metadata)
        optimizer_names = [spec["name"] for spec in metadata["tensors"] if spec["name"].startswith("optimizer.")]
        others = {name: t for name, t in state.items() if not name.startswith("optimizer.")}
        stored.read_all_into(others | {_stored_name(name, groups): tensors[name] for name in optimizer_names})
        hashes = self._hashes({name: t for name, t in tensors.items() if name.startswith("optimizer.")})
        state_dict = unflatten(metadata["state_dict"], tensors, self._references)
        if groups != self._groups() and all(map(all, groups)):
            set_groups(self.optimizer, [[self._parameters[name] for name in group] for group in groups], state_dict)
        load_object(self.optimizer, self._label, state_dict)
        self._verify(metadata["state_dict"], hashes)
        self._group_state = set(metadata.get("group state", ()))
        for group, current, before in zip(
            self.optimizer.param_groups, self._options, metadata["options"], strict=False
        ):
            # Options that training never changed follow the config, which a resume may change on purpose.
            group.update({key: current[key] for key in current if key in group and repr(group[key]) == before.get(key)})

    def _flatten(self) -> tuple[Any, dict[str, Tensor]]:
        tensors = dict[str, Tensor]()
        return flatten(self.optimizer.state_dict(), "optimizer", tensors, self._references), tensors

    def _groups(self) -> list[list[str]]:
        names = self._references.parameter_names
        return [[names.get(id(p), "") for p in group["params"]] for group in self.optimizer.param_groups]

    def _allocate(self, metadata: Mapping[str, Any]) -> dict[str, Tensor]:
        """Return a destination for each stored tensor: the model's own tensors, and new ones for the optimizer."""
        model = named_state(self._model)
        allocator = Allocator(self._parameters.values())
        tensors = dict[str, Tensor]()
        specs = {spec["name"]: spec for spec in metadata["tensors"]}
        for name, spec in specs.items():
            if name in model:
                t = allocator.reuse(model[name], spec)
            elif name.startswith("optimizer."):
                owner = _owner(name, metadata["groups"])
                device = self._device(spec, owner, metadata["device"])
                p = self._parameters.get(owner)
                p_spec = specs.get(f"model.{owner}", {})
                is_like_p = all(spec.get(key) == p_spec.get(key) for key in ("shape", "stride", "shards"))
                if p is not None and is_like_p and "view" not in spec and device == p.device:
                    t = torch.empty_like(p.detach(), dtype=dtype_named(spec["dtype"]))
                else:
                    is_newly_sharded = isinstance(p, DTensor) and "shards" not in p_spec
                    t = allocator.allocate(spec, device, replicated=is_newly_sharded and bool(spec["shape"]))
            else:
                continue
            tensors |= dict.fromkeys((name, *spec.get("aliases", ())), t)
        return tensors

    def _device(self, spec: Spec, owner: str, stored_on: str) -> torch.device:
        """Return the device to load an optimizer tensor onto: as stored, or PyTorch's default on other hardware."""
        main = self._ranks.device
        if stored_on == main.type:
            is_on_cpu = spec["device"] == "cpu"
        else:
            groups = zip(self.optimizer.param_groups, self._groups(), strict=True)
            is_fused = any(g.get("fused") or g.get("capturable") for g, names in groups if owner in names)
            is_on_cpu = spec["name"].endswith(".step") and not is_fused
        p = self._parameters.get(owner)
        return torch.device("cpu") if is_on_cpu else main if p is None else p.device

    def _describe_tensors_only(self, stored: StoredState) -> dict[str, Any]:
        """Build the metadata for an older checkpoint, which has only tensors named `optimizer.PARAMETER.KEY`."""
        groups = self._groups()
        state = dict[int, dict[str, Tensor]]()
        tensors = dict[str, Tensor]()
        indices = {name: i for i, name in enumerate(name for group in groups for name in group)}
        for name, (shape, dtype) in stored.layout().items():
            owner, _, key = name.removeprefix("optimizer.").rpartition(".")
            if name.startswith("optimizer.") and owner in indices:
                p = self._parameters[owner].detach()
                t = torch.empty_like(p, dtype=dtype) if shape == p.shape else torch.empty(shape, dtype=dtype)
                state.setdefault(indices[owner], {})[key] = t
        state_dict = {**self.optimizer.state_dict(), "state": dict(sorted(state.items()))}
        node = flatten(state_dict, "optimizer", tensors, self._references)
        specs = describe(named_state(self._model) | tensors, {})
        return {"state_dict": node, "tensors": specs, "groups": groups, "options": [], "device": ""}

    def _hashes(self, tensors: Mapping[str, Tensor]) -> dict[str, str]:
        return content_hashes(tensors, on_gpu=self._ranks.device.type == "cuda")  # loading may move a tensor

    def _verify(self, node: Any, hashes: Mapping[str, str]) -> None:
        """Raise a `DataError` on all ranks unless the optimizer's state is the stored one."""
        loaded, optimizer_tensors = self._flatten()
        found = self._hashes(optimizer_tensors)
        paths = [*differences(node, loaded, self._label, lambda a, b: hashes[a] == found[b])]
        if path := self._ranks.error(paths[0] if paths and getattr(self.optimizer, "verified", True) else ""):
            raise DataError(
                f"after {self._label}.load_state_dict(), state_dict() returns a different {path} than was stored; "
                "make load_state_dict() restore all state, or set `verified = False` on the optimizer if the "
                "difference is intended"
            )


def _scalars(value: Any) -> dict[str, str]:
    """Return the numbers and strings in nested containers by path, in a form that loading doesn't change."""
    found = dict[str, str]()
    for path, leaf in leaves(value, ""):
        if isinstance(leaf, deque):
            found |= {path + key: item for key, item in _scalars([*leaf]).items()}
        elif isinstance(leaf, str | Real):
            found[path] = leaf if isinstance(leaf, str) else repr(float(leaf))
    return found


def _owner(name: str, groups: ParamGroupNames) -> str:
    """Return the name of the parameter to whose state a tensor of the flattened `state_dict()` belongs, or ""."""
    if match := _PARAMETER_STATE.match(name):
        index = int(match[1])
        for group in groups:
            if index < len(group):
                return group[index]
            index -= len(group)
    return ""


def _stored_name(name: str, groups: ParamGroupNames) -> str:
    """Return the name under which a tensor of the flattened `state_dict()` is stored."""
    owner = _owner(name, groups)
    return f"optimizer.{owner}.{name.split('.', 3)[3]}" if owner else name
