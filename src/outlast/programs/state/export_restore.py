"""Exporting a script's state, and rebuilding it in another process from the exported data alone.

All ranks of a group call these functions together.
"""

import re
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.tensor import DTensor

from outlast.config.context import remedies
from outlast.core.checkpoint.serialization import flatten, memory_of, unflatten
from outlast.core.checkpoint.state_dict import StoredState
from outlast.core.checkpoint.tensor_specs import Allocator, Spec, describe, matches
from outlast.core.gradients.numerics.tensor_hash import dtype_named
from outlast.core.parallel import first_line
from outlast.core.parallel.devices import decode_device
from outlast.core.run_dir.run_identity import MIXED_HARDWARE
from outlast.errors import DataError, StorageError, UserError
from outlast.programs.state.constant_tensors import agreed, content_hash, content_hashes
from outlast.programs.state.extra_state import extra_state, is_same_memory
from outlast.programs.state.object_keys import object_label
from outlast.programs.state.optimizer_state import exact_loading, set_groups
from outlast.programs.state.pruning import apply_masks, match_parameters
from outlast.programs.state.state_diff import differences
from outlast.programs.state.stateful_objects import CapturedState, StatefulObjects, display_name
from outlast.programs.state.tensor_inventory import buffers, set_modes, submodules, wrappers
from outlast.utils.messages.credentials import excerpt

_OPTIMIZER_STATE = re.compile(r"(\d+\.\w+)\.state\.(\d+)\.")
_UNREPEATABLE = (
    "which this process can't repeat; create all modules before training (frozen, if they are needed only later), "
    "or use load_step to resume from a step before the change"
)


def export_state(
    objects: StatefulObjects, capture: CapturedState, also: Collection[str] | None = None
) -> tuple[dict[str, Tensor], dict[str, Any]]:
    """Return a training state's distinct tensors, and the JSON metadata that `restore_state` needs to load them.

    Args:
        objects: The objects that the state belongs to.
        capture: The state.
        also: Frozen parameters and non-persistent buffers to include even if they haven't changed. If it is given, all
            extra entries of the frozen layers are included too.
    """
    whole = objects.completed(capture)
    unchanged = agreed(objects.extra.unchanged(), objects.ranks) if also is None else {}
    changed = objects.constants.changed_parameters(capture.constant_parameters, objects.ranks)
    changed |= objects.constants.changed_buffers(capture.constant_buffers, objects.ranks)
    changed |= {name: t for name, t in capture.constants.items() if also and name in also}
    extra = dict(whole.structure["extra"]["dict"])
    omitted = {extra[key].get("tensor") for key in unchanged}
    extra |= {key: {"unchanged": h} for key, h in unchanged.items()}
    tensors = {name: t for name, t in whole.tensors.items() if name not in omitted}
    constants = {name: flatten(t, name, tensors) for name, t in changed.items()}
    specs = describe(tensors, objects.initial_storages)
    layout = {
        **capture.structure,
        "extra": {"dict": [*map(list, extra.items())]},
        "constants": constants,
        "parameters": capture.parameter_names,
        "in_eval_mode": capture.in_eval_mode,
        "wrappers": wrappers(objects.named_modules),
        "device": objects.initial_device.type,
        "tensors": specs,
    }
    metadata = {"plain": objects.expanded(capture), "layout": layout}
    return {spec["name"]: tensors[spec["name"]] for spec in specs}, metadata


def restore_state(objects: StatefulObjects, stored: StoredState, skipped: Collection[str] = ()) -> CapturedState:
    """Load a stored state through each object's `load_state_dict()`, verify the result, and return it.

    Args:
        objects: The objects to load into. One that the stored state lacks is left unchanged.
        stored: The stored tensors, with the metadata from `export_state`.
        skipped: Names of parameters and buffers that the caller loads itself.

    Raises:
        UserError: The state doesn't fit these objects, or an object didn't restore it.
        StorageError: The state can't be read, or only a new process can load it.
    """
    return _Restore(objects, stored, skipped).run()


def restore_flags(objects: StatefulObjects, frozen: Collection[str], in_eval_mode: Collection[str]) -> None:
    """Set each parameter's `requires_grad` and each submodule's training mode."""
    set_modes(submodules(objects.named_modules), in_eval_mode)
    frozen = set(frozen)
    for name, p in objects.parameters().items():
        if p.requires_grad == (name in frozen):
            p.requires_grad_(name not in frozen)


class _Restore:
    def __init__(self, objects: StatefulObjects, stored: StoredState, skipped: Collection[str]) -> None:
        self._objects = objects
        self._stored = stored
        self._skipped = skipped
        self._layout = layout = stored.facts["layout"]
        self._plain = {key: node for key, node in stored.facts["plain"].items() if key in objects.named}
        self._is_migrated = bool(layout.get("migrated"))
        self._modules = submodules(objects.named_modules)
        extra = layout["extra"]["dict"]
        self._unchanged = {key: node["unchanged"] for key, node in extra if type(node) is dict and "unchanged" in node}
        self._extra = {"dict": [item for item in extra if item[0] not in self._unchanged]}
        constants = {name: node for name, node in layout["constants"].items() if not objects.constants.is_cache(name)}
        self._registered = layout["registered"] | constants
        self._specs = {name: spec for spec in layout["tensors"] for name in (spec["name"], *spec.get("aliases", ()))}
        self._optimized = {
            key: [name for group in groups for name in group] for key, groups in layout["groups"].items()
        }

    def run(self) -> CapturedState:
        objects = self._objects
        layout = self._layout
        with self._on_all_ranks():
            set_modes(self._modules, layout["in_eval_mode"])  # first, because an override of `train` may edit weights
            if not self._is_migrated:
                match_parameters(self._modules, layout["parameters"], self._registered)
                self._check_parameters()
            targets = self._targets()
        targets_to_read = {name: t for name, t in targets.items() if name not in self._skipped}
        self._stored.read_into(targets_to_read)
        self._on_gpu = any(t.is_cuda for t in targets.values())  # `load_state_dict` may move a tensor
        self._hashes = content_hashes(targets_to_read, self._on_gpu)
        tensors = {name: targets[spec["name"]] for name, spec in self._specs.items()}
        with self._on_all_ranks(), objects.fsdp1.local_state_dicts():
            self._set_registered(tensors)
            objects.trained_names = set(layout["trained"])
            restore_flags(objects, layout["frozen"], layout["in_eval_mode"])
            self._load_objects(tensors)
            apply_masks(self._modules)
        del targets, targets_to_read, tensors
        capture = self._verified()
        changed = objects.constants.changed_parameters(capture.constant_parameters, objects.ranks)
        stale = [name for name in changed if name not in self._registered and not self._is_migrated]
        if stale := stale + self._check_unchanged():
            raise StorageError(
                f"this process has modified the frozen parameter {stale[0]}, and {self._stored.source} can't reset "
                "it, because unmodified frozen parameters aren't stored; restart the process to get the initial "
                "values back"
            )
        return capture

    @contextmanager
    def _on_all_ranks(self) -> Iterator[None]:
        """Context manager that turns a `UserError` on any rank into a `DataError` on every rank."""
        error = ""
        try:
            yield
        except UserError as e:
            error = str(e)
        if error := self._objects.ranks.error(error):
            raise DataError(f"{self._stored.source} can't be loaded: {error}")

    def _check_unchanged(self) -> list[str]:
        """Check the frozen layers' entries that the state omits. Return those that this process has modified."""
        extra = self._objects.extra
        initial = extra.unchanged()
        unequal = [key for key, h in self._unchanged.items() if initial.get(key) != h]
        modified = [f"model.{key}" for key in unequal if key in extra.newest and key not in initial]
        with self._on_all_ranks():
            if unequal and not (modified or extra.may_differ):
                raise UserError(
                    f"model.{unequal[0]} of a frozen layer isn't stored, and has other values than when the run "
                    f"began; build the model as then, or pass {remedies.allow_change(['frozen_parameters'])}, or on "
                    f"another type of GPU, launch with --{MIXED_HARDWARE}"
                )
        return modified

    def _check_parameters(self) -> None:
        stored = set(self._layout["parameters"])
        for name in self._objects.parameters():
            prefix, _, attribute = name.rpartition(".")
            if name not in stored and attribute in self._objects.initial_slots.get(prefix, ()):
                raise UserError(f"{name} was removed during the run, {_UNREPEATABLE}")

    # Tensors ---------------------------------------------------------------------------------------

    def _targets(self) -> dict[str, Tensor]:
        """Return a destination for each stored tensor: the live tensor where that is safe, otherwise a new one."""
        capture = self._objects.completed(self._objects.capture())
        parameters = self._objects.parameters()
        live = live_tensors(capture, self._registered.keys())
        allocator = Allocator(parameters.values())
        targets = dict[str, Tensor]()
        used = set[Any]()
        for spec in self._layout["tensors"]:
            name = spec["name"]
            t = live.get(spec["name"])
            owner = self._owner(name)
            if t is not None and memory_of(t) not in used and self._may_reuse(t, spec, is_optimizer_state=bool(owner)):
                used.add(memory_of(t))
                targets[name] = allocator.reuse(t, spec)
            elif owner:
                targets[name] = self._optimizer_tensor(
                    spec, owner, targets.get(owner, parameters.get(owner)), allocator
                )
            elif isinstance(t, DTensor) and [*t.shape] == spec["shape"]:
                targets[name] = torch.empty_like(t, dtype=dtype_named(spec["dtype"]))
            else:
                targets[name] = allocator.allocate(spec, self._device(spec, None if t is None else t.device))
        return targets

    def _may_reuse(self, t: Tensor, spec: Spec, is_optimizer_state: bool) -> bool:
        """Return whether a stored tensor can be loaded in place into the live tensor `t`.

        That is unsafe if an object replaces the tensor during training, because others may share its initial one.
        """
        if not matches(t, spec):
            return False
        is_registered = any(name in self._registered for name in (spec["name"], *spec.get("aliases", ())))
        if spec["name"] in self._skipped or (spec["in_place"] and (is_registered or "stride" not in spec)):
            return True
        is_private = spec["in_place"] or is_registered or (is_optimizer_state and "view" not in spec)
        return is_private and (isinstance(t, DTensor) or [*t.stride()] == spec["stride"])

    def _owner(self, name: str) -> str | None:
        """Return the name of the parameter whose optimizer state includes the named tensor, or None."""
        match = _OPTIMIZER_STATE.match(name)
        names = self._optimized.get(match[1], ()) if match else ()
        return names[int(match[2])] if match and int(match[2]) < len(names) else None

    def _optimizer_tensor(self, spec: Spec, owner: str, p: Tensor | None, allocator: Allocator) -> Tensor:
        """Allocate a tensor to load optimizer state into.

        If it was stored with its parameter's strides and sharding, it gets those that the parameter has now.
        """
        if p is None:
            return allocator.allocate(spec, self._device(spec, None))
        p_spec = self._specs.get(owner, {})
        if not spec["shape"]:
            is_on_device = not spec["name"].endswith(".step") or any(
                group.get("fused") or group.get("capturable")
                for group in self._objects.named[".".join(spec["name"].split(".")[:2])].param_groups
            )
            return allocator.allocate(spec, self._device(spec, p.device if is_on_device else torch.device("cpu")))
        device = self._device(spec, p.device)
        same_layout = all(spec.get(key) == p_spec.get(key, spec.get(key)) for key in ("stride", "shards"))
        if [*p.shape] == spec["shape"] and same_layout and "view" not in spec and device == p.device:
            return torch.empty_like(p.detach(), dtype=dtype_named(spec["dtype"]))
        return allocator.allocate(spec, device, p, replicated=isinstance(p, DTensor) and "shards" not in p_spec)

    def _device(self, spec: Spec, usual: torch.device | None) -> torch.device:
        """Return the device on which a stored tensor was, or `usual` if it was saved on other or unknown hardware.

        `usual` is the device of the live tensor or of its parameter, if there is one. It also decides between GPUs.
        """
        if self._layout["device"] != self._objects.initial_device.type or (usual and usual.type == spec["device"]):
            return usual or self._objects.ranks.device
        if spec["device"] != "cpu" and torch.cuda.is_available():
            torch.cuda.init()  # the script may not have moved its model yet
        return decode_device(spec["device"] == "cpu" or spec.get("gpu", 0))

    # Objects ---------------------------------------------------------------------------------------

    def _set_registered(self, tensors: Mapping[str, Tensor]) -> None:
        """Make the modules' parameters and buffers match the stored state, by adding, replacing and removing them."""
        objects = self._objects
        parameters = self._objects.parameters()
        for name, node in self._registered.items():
            value = unflatten(node, tensors)
            (prefix, _, attribute) = name.rpartition(".")
            module = self._modules.get(prefix)
            if name in parameters:
                if not is_same_memory(value, parameters[name]):
                    parameters[name].data = value
            elif module is None:
                if name in self._layout["registered"]:
                    raise UserError(f"{name} was added during the run, {_UNREPEATABLE}")
            elif name in self._layout["parameters"]:
                module.register_parameter(attribute, nn.Parameter(value, requires_grad=False))
            elif not is_same_memory(value, module._buffers.get(attribute)):
                vars(module).pop(attribute, None)
                module.register_buffer(attribute, value, persistent=name in self._layout["registered"])
        stored = {*self._layout["parameters"], *self._registered}
        for name in () if self._is_migrated else (parameters | buffers(self._modules)[0]).keys() - stored:
            prefix, _, attribute = name.rpartition(".")
            if attribute not in objects.initial_slots.get(prefix, [attribute]):
                delattr(self._modules[prefix], attribute)
            elif name not in parameters:
                setattr(self._modules[prefix], attribute, None)
        objects.references.set_parameters(objects.parameters())

    def _load_objects(self, tensors: Mapping[str, Tensor]) -> None:
        objects = self._objects
        parameters = self._objects.parameters()
        state = objects.model.state_dict()
        if not self._is_migrated:
            for key in extra_state(state, parameters | buffers(self._modules)[0]).keys() - self._unchanged.keys():
                del state[key]
        state.update(unflatten(self._extra, tensors, objects.references))
        load_object(objects.model, "the model", state)
        for key, o in objects.named.items():
            if key not in self._plain:
                continue
            state = unflatten(self._plain[key], tensors, objects.references)
            if groups := self._layout["groups"].get(key):
                if missing := [name for name in self._optimized[key] if name not in parameters]:
                    raise UserError(
                        f"in the stored state, {display_name(key)} trained {missing[0]}, but this process has no such "
                        "parameter; create the parameter before training"
                    )
                set_groups(o, [[parameters[name] for name in group] for group in groups], state)
            if isinstance(o, nn.Module) and isinstance(state, dict):
                loaded, state = state, o.state_dict()  # keeps `_metadata`, which has the submodules' versions
                state.clear()
                state.update(loaded)
            load_object(o, display_name(key), state)

    # Verification ----------------------------------------------------------------------------------

    def _verified(self) -> CapturedState:
        """Capture the objects' state after a load, check that it equals the stored state, and return it."""
        objects = self._objects
        ranks = self._objects.ranks
        capture = objects.capture()
        unequal = dict[str, str]()
        found = self._differences(capture, unequal)
        if not ranks.any(bool(found)):
            return capture
        live = live_tensors(objects.completed(capture), self._registered.keys())
        if not ranks.layout:  # whose ranks may use the same name for different tensors
            unequal = {name: loaded for rank_unequal in ranks.all(unequal) for name, loaded in rank_unequal.items()}
        self._stored.read_into(  # a `load_state_dict` may have ignored them, or overwritten them with rounded copies
            {
                name: live[loaded]
                for name, loaded in unequal.items()
                if loaded in live and matches(live[loaded], self._specs[name])
            }
        )
        capture = objects.capture()
        again = objects.capture()
        found = self._differences(capture, {})
        errors = []
        for key, paths in found.items():
            o = objects.named.get(key, objects.model)
            if getattr(o, "verified", True) and not self._is_migrated:
                volatile = differences(capture.plain.get(key), again.plain.get(key), display_name(key), lambda *_: True)
                errors += [(o, path) for path in sorted(set(paths) - set(volatile))]
        with self._on_all_ranks():
            for o, path in errors[:1]:
                raise UserError(
                    f"after {object_label(o)}.load_state_dict(), state_dict() returns a different {path} than was "
                    "stored; make load_state_dict() restore all state and add to none, because a resume may call it "
                    "several times, or set `verified = False` on the object if the difference is intended"
                )
        return capture

    def _differences(self, capture: CapturedState, unequal: dict[str, str]) -> dict[str, list[str]]:
        """Return the paths at which the loaded state differs from the stored state, by object key.

        Each differing tensor is also recorded in `unequal`, as stored name -> loaded name.
        """
        capture = self._objects.completed(capture)
        live = dict(capture.tensors)
        hashes = dict[Any, str]()
        constants = {name: flatten(t, name, live) for name, t in capture.constants.items() if name in self._registered}
        registered = capture.structure["registered"] | constants

        def same_tensor(stored: str, loaded: str) -> bool:
            stored = self._specs[stored]["name"]
            memory = memory_of(live[loaded])
            if stored not in self._hashes:
                return True
            if memory not in hashes:
                hashes[memory] = content_hash(live[loaded], self._on_gpu)
            if hashes[memory] != self._hashes[stored]:
                unequal[stored] = loaded
            return hashes[memory] == self._hashes[stored]

        found = {
            key: [*differences(node, capture.plain[key], display_name(key), same_tensor)]
            for key, node in self._plain.items()
            if getattr(self._objects.named[key], "compared", True)
        }
        found["model"] = [*differences(self._extra, capture.structure["extra"], "model", same_tensor)]
        for name, node in self._registered.items():
            found["model"] += differences(node, registered[name], name, same_tensor) if name in registered else ()
        return {key: paths for key, paths in found.items() if paths}


def live_tensors(capture: CapturedState, constants: Collection[str]) -> dict[str, Tensor]:
    """Return a state's tensors, plus the frozen parameters and non-persistent buffers named in `constants`."""
    tensors = dict(capture.tensors)
    for name, t in capture.constants.items():
        if name in constants:
            flatten(t, name, tensors)
    return tensors


def load_object(stateful: Any, label: str, state: Any) -> None:
    """Call an object's `load_state_dict`.

    Raises:
        UserError: The call raised an exception.
    """
    load: Callable[..., Any] = stateful.load_state_dict
    try:
        with exact_loading(stateful):
            if getattr(load, "__func__", None) is nn.Module.load_state_dict:
                load(state, strict=False)  # some modules save entries that they don't load; the result is verified
            else:
                load(state)
    except UserError:
        raise
    except Exception as e:
        text = excerpt(e, 300) or first_line(e)
        raise UserError(f"load_state_dict() of {label} raised {type(e).__name__}: {text}") from e
