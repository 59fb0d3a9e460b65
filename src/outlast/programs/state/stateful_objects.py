"""The stateful objects of a script: its model, its optimizers and whatever else was passed to `outlast.run`."""

from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch
import xxhash
from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule
from torch.nn.parallel import DistributedDataParallel
from torch.nn.parameter import is_lazy
from torch.optim.lr_scheduler import LRScheduler
from torch.optim.swa_utils import AveragedModel

from outlast.config.context import remedies
from outlast.core.checkpoint.encoding_cache import EncodingCache
from outlast.core.checkpoint.serialization import References, flatten, memory_of, unflatten
from outlast.core.gradients.numerics.tensor_hash import state_inputs
from outlast.core.parallel import Ranks
from outlast.errors import UserError
from outlast.programs.state.constant_tensors import ConstantTensors
from outlast.programs.state.extra_state import ExtraState
from outlast.programs.state.front_end import CUSTOM_LOOP, FrontEnd
from outlast.programs.state.fsdp1_state import Fsdp1Wrappers
from outlast.programs.state.object_keys import object_key, object_label
from outlast.programs.state.pruning import is_renamed
from outlast.programs.state.tensor_inventory import InventoryCache, ModuleTree, ParameterInventory, buffers
from outlast.utils.messages.credentials import remember_process

_MAX_NAMED_ITEMS = 64


@dataclass(frozen=True)
class CapturedState:
    """The training state at one moment. Its tensors share memory with those that `state_dict()` returned.

    Attributes:
        plain: The encoded `state_dict()` of each object but the model, by the object's key. For a
            `SummarizedState` it is the summary; see `StatefulObjects.expanded`.
        structure: JSON that is equal on all groups. `registered`: the encoded parameters and persistent buffers.
            `extra`: the rest of the model's `state_dict()`. `trained`, `frozen`: names of parameters. `groups`: see
            `ParameterInventory`.
        tensors: The tensors that `plain` and `structure` refer to, under every name; parameters and buffers first.
        shared: The tensors that are equal on all groups, which excludes objects with `compared = False`.
        parameter_names: The names of all parameters.
        in_eval_mode: The submodules in eval mode. Groups don't compare this, because the leader may evaluate alone.
        constant_parameters: The model's parameters that have been frozen from the start.
        constant_buffers: The non-persistent buffers.
        all_extra: The model's extra entries, if those of its frozen layers were read too. Only
            `StatefulObjects.completed` adds these to `structure` and the tensors.
    """

    plain: dict[str, Any]
    structure: dict[str, Any]
    tensors: dict[str, Tensor]
    shared: dict[str, Tensor]
    parameter_names: list[str]
    in_eval_mode: list[str]
    constant_parameters: dict[str, Tensor]
    constant_buffers: dict[str, Tensor]
    all_extra: dict[str, Any] | None

    @property
    def constants(self) -> dict[str, Tensor]:
        """The tensors that are stored only if they have changed."""
        return self.constant_parameters | self.constant_buffers


class SummarizedState(ABC):
    """Base class for a stateful object that is too large to capture after every step, such as a log.

    A step captures only its summary, which is also what a group that replays the step receives. Checkpoints and heals
    hold the complete state.
    """

    compared = False

    @abstractmethod
    def summary(self) -> dict[str, Any]:
        """Return plain values of bounded size, which `load_state_dict` accepts as well as a complete state."""

    @abstractmethod
    def expand(self, summary: Mapping[str, Any]) -> dict[str, Any]:
        """Return the complete state, in plain values, as of the last call to `summary`, given that call's result."""

    def state_dict(self) -> dict[str, Any]:
        """Return the complete current state."""
        return self.expand(self.summary())


class StatefulObjects:
    """A model, its optimizers, and anything else with `state_dict` and `load_state_dict`.

    Args:
        model: The first module. Its frozen parameters are omitted from the state for as long as they don't change.
        others: Further modules, optimizers, schedulers, averaged weights, gradient scalers.
        front_end: The kind of code that has passed them.
        were_found: Whether outlast has found them, and the script hasn't chosen them. A parameter that is in no
            optimizer then counts as frozen.

    Raises:
        UserError: An object can't be checkpointed, or a scheduler is missing.
    """

    def __init__(
        self, model: nn.Module, others: Sequence[Any], front_end: FrontEnd = CUSTOM_LOOP, were_found: bool = False
    ) -> None:
        self._were_found = were_found
        self.model = _without_ddp(model)
        self.others = list(others)
        self.front_end = front_end
        self.wrapped_model = model
        """The model as it was passed, with its `DistributedDataParallel` wrapper if it has one."""
        self.ranks = Ranks()
        """The ranks of this replica group. `CustomLoop` sets them."""
        self.initial_device = self.ranks.device
        """Where the model was when the run began. The script may move it after a checkpoint is loaded."""
        self.named = {object_key(i, o): o for i, o in enumerate(self.others)}
        """All stateful objects except the model, by checkpoint key (argument position and class, as in `0.AdamW`)."""
        self.named_optimizers = {key: o for key, o in self.named.items() if isinstance(o, torch.optim.Optimizer)}
        self.optimizers = list(self.named_optimizers.values())
        self.named_modules = {"model": self.model} | {k: o for k, o in self.named.items() if isinstance(o, nn.Module)}
        for module in self.named_modules.values():
            _without_ddp(module)
        self.tree = ModuleTree(self.named_modules)
        self._check_objects()
        self._fsdp_modules = [m for m in self.tree.submodules().values() if isinstance(m, FSDPModule)]
        self.fsdp1 = Fsdp1Wrappers(self.tree.submodules())
        self._inventory = InventoryCache(self.tree, self.named_optimizers, {})
        self._initial_parameters = self._resharded_inventory().parameters
        in_modules = ParameterInventory.of(self.tree, {}, {}).parameters
        standalone = {name: p for name, p in self._initial_parameters.items() if name not in in_modules}
        self._inventory = InventoryCache(self.tree, self.named_optimizers, standalone)
        self.initial_slots = {prefix: {*m._parameters, *m._buffers} for prefix, m in self.tree.submodules().items()}
        """Maps each submodule to the names of the parameters and buffers that it had when the run started."""
        self._averages = tuple(f"{key}." for key, o in self.named.items() if isinstance(o, AveragedModel))
        """The prefixes of the parameters that are trained only if an optimizer has them."""
        self.initially_frozen = {name for name, p in self.model.named_parameters("model") if not p.requires_grad}
        if were_found:
            self._averages += ("model.",)
            self.initially_frozen = {name for name, _ in self.model.named_parameters("model")}
        self.trained_names = set[str]()
        """The names of the trained parameters. Loading a state replaces them."""
        remember_process()
        self.references = References({"model": self.model, **self.named})
        self._encodings = EncodingCache()
        self.extra = ExtraState(self.model, self._registered(), self.fsdp1)
        initial = self.completed(self.capture())
        self.references.close()
        self.constants = ConstantTensors(initial.constants)
        dense = {name: t for name, t in initial.constants.items() if t.layout == torch.strided}
        self.initial_storages = {name: memory_of(t)[0] for name, t in (dense | initial.tensors).items()}
        """Each tensor's initial storage, by name. The script may hold references to it, so it is loaded in place."""
        self._watches_buffers = bool(initial.constant_buffers)

    def _check_objects(self) -> None:
        for o in self.others:
            if not (hasattr(o, "state_dict") and hasattr(o, "load_state_dict")):
                raise UserError(
                    f"outlast.run: {type(o).__name__} has no state_dict() and load_state_dict(), so it can't be saved; "
                    "define both methods, or put plain values in run.state"
                )
        if not self._were_found:
            self._check_schedulers()
        for prefix, module in self.tree.submodules().items():
            for name, t in (module._parameters | module._buffers).items():
                if t is not None and is_lazy(t):
                    raise UserError(
                        f"{prefix}.{name} of {type(module).__name__} is uninitialized: expected a model "
                        f"with its initial weights; run one forward pass before {remedies.training()}"
                    )

    def schedulers(self) -> list[LRScheduler]:
        """Return the PyTorch schedulers among the objects, including those that a wrapper holds as an attribute."""
        inside = (part for o in self.others for part in (o, *getattr(o, "__dict__", {}).values()))
        return [part for part in inside if isinstance(part, LRScheduler)]

    def _check_schedulers(self) -> None:
        """Raise `UserError` if an optimizer has an LR scheduler that wasn't passed to `outlast.run`.

        PyTorch marks `optimizer.step` when it creates a scheduler, which is how one is detected.
        """
        scheduled = [id(scheduler.optimizer) for scheduler in self.schedulers()]
        for optimizer in self.optimizers:
            if getattr(optimizer.step, "_wrapped_by_lr_sched", False) and id(optimizer) not in scheduled:
                raise UserError(
                    f"outlast.run: {type(optimizer).__name__} has a scheduler that wasn't given to outlast.run; pass "
                    "the scheduler after the optimizer, or a restarted group would have a different learning rate"
                )

    # Parameters ------------------------------------------------------------------------------------

    def trained_parameters(self) -> dict[str, Tensor]:
        """Return the parameters whose gradients are all-reduced, by their names in the state.

        Call it at the start of a step's microbatches. A parameter is included from the first call that sees it require
        a gradient, and stays included. The copies in an `AveragedModel` aren't, unless an optimizer has them.

        This reshards FSDP modules, so every rank must call it at the same point. Otherwise only some of them would
        all-gather in the next forward pass, and hang.
        """
        return self.split_parameters()[0]

    def split_parameters(self) -> tuple[dict[str, Tensor], dict[str, Tensor]]:
        """Return the result of `trained_parameters`, and all other parameters."""
        inventory = self._resharded_inventory()
        if self._watches_buffers:
            self.constants.before_forward(buffers(self.tree.buffer_owners())[1])
        trained = self._trained(inventory)
        return trained, {name: p for name, p in inventory.parameters.items() if name not in trained}

    def microbatches_done(self) -> None:
        """Record which non-persistent buffers the step's forward passes changed, so that they count as caches."""
        if self._watches_buffers:
            self.constants.after_forward(buffers(self.tree.buffer_owners())[1])

    def parameters(self) -> dict[str, Tensor]:
        """Return all parameters of modules and optimizers, frozen ones included, by their names in the state."""
        return self.inventory().parameters

    def modules(self) -> list[nn.Module]:
        """Return the model and the other modules that were passed to `outlast.run`."""
        return list(self.named_modules.values())

    def inventory(self) -> ParameterInventory:
        """Return all current parameters by name, and which of them are in each optimizer's parameter groups."""
        return self._inventory.get()

    def is_fused(self) -> bool:
        """Return whether an optimizer uses fused kernels, whose rounding on a CPU depends on the sharding."""
        return any(group.get("fused") for o in self.optimizers for group in o.param_groups)

    def _trained(self, inventory: ParameterInventory) -> dict[str, Tensor]:
        names = self.trained_names
        new = {name for name, p in inventory.parameters.items() if p.requires_grad and name not in names}
        if new and self._averages:
            optimized = {name for groups in inventory.groups.values() for group in groups for name in group}
            new = {name for name in new if name in optimized or not name.startswith(self._averages)}
        names |= new
        return {name: p for name, p in inventory.parameters.items() if name in names}

    def _resharded_inventory(self) -> ParameterInventory:
        """Reshard FSDP modules, which after a forward pass hold other parameter objects than their optimizer."""
        for module in self._fsdp_modules:
            module.reshard()
        self.fsdp1.reshard()
        return self.inventory()

    def _registered(self) -> dict[str, Tensor]:
        inventory = self._resharded_inventory()
        return inventory.parameters | buffers(inventory.modules)[0]

    def unrestorable_change(self, capture: CapturedState) -> str | None:
        """Describe an added or removed parameter or buffer that a restart couldn't reproduce, or return None."""
        now = set(capture.parameter_names)
        initial = self._initial_parameters
        for name in initial:
            if name not in now and not is_renamed(name, now):
                return f"{name} was removed"
        for name in capture.structure["registered"]:
            if name not in initial and name.rpartition(".")[0] not in self.initial_slots:
                return f"{name} was added"
        return None

    # State -----------------------------------------------------------------------------------------

    def capture(self) -> CapturedState:
        """Return the current training state of all objects, calling each one's `state_dict()` at most once.

        Raises:
            UserError: A part of the state can't be serialized.
        """
        inventory = self._resharded_inventory()
        parameters = inventory.parameters
        trained = self._trained(inventory)
        modules = inventory.modules
        persistent, non_persistent = buffers(self.tree.buffer_owners())
        self.references.set_parameters(parameters)
        constant = {name: p for name, p in parameters.items() if name in self.initially_frozen and name not in trained}
        registered = parameters | persistent
        tensors = dict[str, Tensor]()
        extra, all_extra = self.extra.read(modules, registered, constant)
        context = self.references, self._encodings
        structure = {
            "registered": {name: flatten(t, name, tensors) for name, t in registered.items() if name not in constant},
            "extra": flatten(extra, "model", tensors, *context),
            "trained": list(trained),
            "frozen": [name for name, p in parameters.items() if not p.requires_grad],
            "groups": inventory.groups,
        }
        num_registered = len(tensors)
        plain = {key: flatten(_step_state(o), key, tensors, *context) for key, o in self.named.items()}
        self._encodings.end_capture()
        shared = tensors
        if uncompared := tuple(key + end for key in plain.keys() - self.compared(plain).keys() for end in ".'"):
            numbered = enumerate(tensors.items())
            shared = {
                name: t for i, (name, t) in numbered if i < num_registered or not f"{name}.".startswith(uncompared)
            }
        in_eval_mode = [name for name, module in modules.items() if not module.training]
        return CapturedState(
            plain, structure, tensors, shared, list(parameters), in_eval_mode, constant, non_persistent, all_extra
        )

    def with_current_uncompared(self, capture: CapturedState) -> CapturedState:
        """Return a capture in which the objects with `compared = False` have their current state."""
        tensors = dict(capture.tensors)
        keys = [key for key in self.named if not getattr(self.named[key], "compared", True)]
        plain = {key: flatten(_step_state(self.named[key]), key, tensors, self.references) for key in keys}
        return replace(capture, plain=capture.plain | plain, tensors=tensors)

    def completed(self, capture: CapturedState) -> CapturedState:
        """Return the newest capture with the extra entries of the frozen layers, which `capture` omits."""
        constant = capture.constant_parameters
        entries = (capture.all_extra or self.extra.read_all(self._registered())) if self.extra.frozen(constant) else {}
        if not self.extra.of_frozen(entries, constant):
            return capture
        captured = dict(capture.structure["extra"]["dict"])
        tensors = dict[str, Tensor]()
        added = flatten({k: v for k, v in entries.items() if k not in captured}, "model", tensors, self.references)
        nodes = dict.fromkeys(entries) | captured | dict(added["dict"])  # in the order of `state_dict()`
        structure = capture.structure | {"extra": {"dict": [*map(list, nodes.items())]}}
        return replace(capture, structure=structure, tensors=capture.tensors | tensors, shared=capture.shared | tensors)

    def expanded(self, capture: CapturedState) -> dict[str, Any]:
        """Return the newest capture's `plain` with each summary replaced by the complete state."""
        summarized = {key: o for key, o in self.named.items() if isinstance(o, SummarizedState)}
        return capture.plain | {
            key: flatten(o.expand(unflatten(capture.plain[key], {})), key, {}) for key, o in summarized.items()
        }

    def compared(self, plain: Mapping[str, Any]) -> dict[str, Any]:
        """Filter encoded state dicts to those that must be equal on all replica groups.

        An object opts out with the attribute `compared = False`.
        """
        return {key: plain[key] for key, o in self.named.items() if getattr(o, "compared", True)}

    def digest(self, capture: CapturedState, omits_frozen_entries: bool = False) -> str:
        """Return a hash of the state that all groups share, independent of the rank count. All ranks call this.

        With a mesh, nothing is gathered, and the hash is one of all ranks' parts. `omits_frozen_entries` leaves out
        the extra entries of the frozen layers, such as quantization scales, which another GPU may round differently.
        """
        capture = capture if omits_frozen_entries else self.completed(capture)
        h = xxhash.xxh3_128()
        tensors = dict(capture.shared)
        for name, p in self.constants.changed_parameters(capture.constant_parameters, self.ranks).items():
            flatten(p, name, tensors)
        names = sorted(tensors)
        ranks = None if self.ranks.layout else self.ranks
        for name, content in zip(names, state_inputs([tensors[name] for name in names], ranks), strict=True):
            h.update(name.encode())
            h.update(content)
        h.update(repr([self.compared(capture.plain), capture.structure]).encode())
        if self.ranks.layout:
            return xxhash.xxh3_128_hexdigest(" ".join(self.ranks.all(h.hexdigest())).encode())
        return h.hexdigest()


class UserValues(dict[str, Any]):
    """The dictionary behind `run.state`, for values that a script checkpoints: `run.state["best"] = 1.5`."""

    _outlast_label = "Values"

    def state_dict(self) -> dict[str, Any]:
        """Return a shallow copy of `run.state`."""
        return dict(self)

    def load_state_dict(self, values: Mapping[str, Any]) -> None:
        """Replace the contents of `run.state` with the stored values."""
        self.clear()
        self.update(values)


def _step_state(stateful: Any) -> Any:
    return stateful.summary() if isinstance(stateful, SummarizedState) else stateful.state_dict()


def _without_ddp(module: nn.Module) -> nn.Module:
    if not isinstance(module, DistributedDataParallel):
        return module
    module.require_backward_grad_sync = module.require_forward_param_sync = False  # the run synchronizes instead
    return module.module


def numeric_leaves(plain: Any, name: str = "") -> Iterator[tuple[str, str]]:
    """Yield the name and `repr` of each plain value in an encoded state, such as `AdamW.param_groups.0.lr`.

    Text and long collections are given as hashes.
    """
    match plain:
        case int() | float() | None:
            yield name, repr(plain)
        case str() | list() if isinstance(plain, str) or len(plain) > _MAX_NAMED_ITEMS:
            yield name, f"#{xxhash.xxh32_hexdigest(repr(plain).encode())}"
        case {"dict": items} if len(items) > 16 * _MAX_NAMED_ITEMS:
            yield from numeric_leaves(items, name)
        case {"dict": items} | {"attributes": items}:
            for key, value in items:
                if type(value) is not dict or "tensor" not in value:  # most of an optimizer's state
                    yield from numeric_leaves(value, f"{name}.{key}")
        case [*items]:
            for i, value in enumerate(items):
                yield from numeric_leaves(value, f"{name}.{i}")
        case {"state_dict": value} | {"value": value} | {"tuple": value} | {"deque": value} | {"set": value}:
            yield from numeric_leaves(value, name)
        case Mapping() if not name:
            for key, value in plain.items():
                yield from numeric_leaves(value, display_name(key))


def display_name(key: str) -> str:
    """Return the name to show in messages for an object's checkpoint key: `AdamW` for `0.AdamW`."""
    return key.partition(".")[2].replace(object_label(UserValues()), "run.state") or key
