"""The tracked objects of a program: where the search for them starts, what has changed, and how to change it back."""

import copy
import dataclasses
import itertools
import sys
import types
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from torch import Tensor, nn
from torch.distributed.tensor import DTensor
from torch.optim import Optimizer

from outlast.config.context.launch_context import launch_context
from outlast.core.checkpoint.serialization import memory_of
from outlast.programs.state.object_keys import object_label, unique_labels
from outlast.programs.state.optimizer_state import optimizers_in
from outlast.programs.state.stateful_objects import StatefulObjects
from outlast.programs.state.structure_changes import StructureChanges
from outlast.programs.state.tensor_inventory import buffers, submodules
from outlast.programs.state.tracking.dead_variables import dead_variables, is_dead_variable
from outlast.programs.state.tracking.derived_tensors import DerivedTensors
from outlast.programs.state.tracking.frames import Frames, user_frames
from outlast.programs.state.tracking.objects import MISSING, Kind, Scope, fill, holds_resource, kind_of_class
from outlast.programs.state.tracking.ownership import ClockReadings, is_listed, prefixes
from outlast.programs.state.tracking.records import ITERATOR, SECRET, Record, RecordReader, RecordWriter, secret_members
from outlast.programs.state.tracking.snapshot import COMPLETE, Change, Entry, Limits, Snapshot, array_hash, is_readable
from outlast.utils.messages import credentials
from outlast.utils.module_wrappers import unwrap, unwrapped_name

_WITHOUT_ELEMENTS = COMPLETE._replace(elements=0, hashed_bytes=None)


class TrackedProgram:
    """The script's variables and the objects that they lead to, compared with their state when the loop began.

    Args:
        objects: The objects that were passed to `outlast.run`, whose `state_dict()` is saved elsewhere.
        tensors: Returns their tensors.

    Attributes:
        roots: The objects to start from, besides the frames. A front end adds its own, and adjusts `scope`.
        optimizer_states: By its root's name, each optimizer and a dictionary that mirrors its unsaved state.
        untracked: The names that the user has excluded.
        ignored: The names that were seen to belong to the process, with the reason if it is worth logging.
        is_saved_elsewhere: Returns whether a front end restores the position of an iterator itself.
        is_in_pass: Returns whether a value is a loader whose open pass the steps read, so that a new one won't do.
        per_group: The names that microbatches change, and that so differ between groups.
        lacking_secrets: The names that were restored without a secret that they had held.
        undecoded: See `RecordReader.undecoded`, as of the last call of `apply`.
        initial: The snapshot from the beginning of the loop. It is empty before that, and after the run.
        derived: The entries in it that the script has computed from the training state inside the run. They count as
            changed, because a restarted process computes them from trained weights.
        uncompared: By id, the tensors that `changes` omits because they are in a `state_dict()` that groups don't
            compare. Such a tensor may be right only in the main process; see `uncompared_changes`.
        main_names: Returns the names that are known to belong to the main process.
        step: The last step that this process has committed, or 0.
        omits_dead_variables: Whether to ignore large values that the script will overwrite before it reads them. That
            needs a resume which continues at the place where the state was read. Set it after `begin`.
    """

    def __init__(self, objects: StatefulObjects, tensors: Callable[[], Mapping[str, Tensor]]) -> None:
        self.objects = objects
        self._tensors = tensors
        wrapped = (inner for o in objects.optimizers for inner in optimizers_in(o, set()))
        self._optimizers = [*{id(o): o for o in (*objects.optimizers, *wrapped)}.values()]
        labels = unique_labels([type(o).__name__ for o in self._optimizers])
        self.optimizer_states = {f"{label}.state": (o, {}) for label, o in zip(labels, self._optimizers, strict=True)}
        self.scope = Scope(registered={id(o) for o in (*submodules(objects.named_modules).values(), *self._optimizers)})
        self.scope.tracks_loggers = launch_context.is_only_group
        self.scope.skip(scheduler for scheduler in objects.schedulers() if not _may_omit_state(scheduler))
        self.roots: dict[str, Any] = {"model": unwrap(objects.model)}
        for key, o in objects.named.items():
            if _may_omit_state(o):
                self.roots[key if (name := object_label(unwrap(o))) in self.roots else name] = unwrap(o)
            else:
                self.scope.skip([o])
        self._passed = dict(self.roots)
        self.clocks = ClockReadings()
        self._verified = dict[Any, str]()
        self.roots |= {name: mirror for name, (_, mirror) in self.optimizer_states.items()}
        self.untracked: Collection[str] = ()
        self.is_saved_elsewhere: Callable[[Any], bool] = lambda _: False
        self.is_in_pass: Callable[[Any], bool] = lambda _: False
        self.per_group = set[str]()
        self.ignored = dict[str, str]()
        self.main_names: Callable[[], Collection[str]] = tuple
        self.step = 0
        self.omits_dead_variables = False
        self.lacking_secrets = set[str]()
        self.undecoded = set[str]()
        self._listed = set[str]()
        self.release()

    def release(self) -> None:
        """Drop the references to the program's frames and earlier values."""
        self.frames = Frames(self.scope)
        self.initial = Snapshot({}, self.scope)
        self._before_load: dict[int, Entry] = {}
        self._loaded_members = set[tuple[int, Any]]()
        """What `load_state_dict` has changed, as the id of each object and the key of its member."""
        self.derived = set[Entry]()
        self.uncompared = dict[int, Entry]()

    @contextmanager
    def loading(self) -> Iterator[None]:
        """Context manager for the calls of `load_state_dict`, whose changes belong to training too."""
        before = Snapshot(self._passed, dataclasses.replace(self.scope, follows_code=False, tracks_modes=False))
        yield
        for change in before.changes(exact=True):
            if change.action == "set" and change.is_equal:  # a process that hasn't loaded a state would see no change
                change.entry.contents[change.key] = change.value
            self._before_load.setdefault(id(change.entry.value), change.entry)
            self._loaded_members.add((id(change.entry.value), change.key))

    def was_loaded(self, change: Change) -> bool:
        """Return whether a `load_state_dict` has been seen to assign what has changed."""
        return (id(change.entry.value), change.key) in self._loaded_members

    def begin(self, derived: DerivedTensors) -> None:
        """Take the initial snapshot."""
        scope = self.scope
        scope.skip(part for o in self._optimizers for part in (getattr(o, "state", o), o.param_groups, *o.param_groups))
        scope.initial_modules = set(sys.modules)
        scope.inspected = {*scope.inspected, *map(id, self.roots.values())}
        scope.filters = {**scope.filters, types.FunctionType: lambda f, name: not self.frames.has_cell(f, name)}
        self.read_frames()
        self.frames.globals |= {f"module {name}": variables for name, variables in self.frames.new_modules().items()}
        self.initial = self.snapshot(self._before_load, COMPLETE)
        saved = set(map(id, self._saved().values()))
        shared = self.shared_storages()
        credentials.remember_process()
        for key, entry in self.initial.entries.items():
            for member, secret in () if entry.sample_of else secret_members(entry.kind, entry.contents):
                credentials.remember(entry.name_of(member), secret)
            is_view_of_saved = entry.kind is Kind.OPAQUE and issubclass(type(entry.value), Tensor)
            if is_view_of_saved and is_readable(entry.value) and memory_of(entry.value)[0] not in shared:
                self.uncompared[key] = dataclasses.replace(entry, kind=Kind.ARRAY)
            if entry.value in derived and not (key in saved or is_view_of_saved) and self.is_tracked(entry.name):
                self.derived.add(entry)
                entry.signature = None if entry.signature is None else MISSING

    def shared_storages(self) -> set[int]:
        """Return the storages of the part of the training state that is equal in all groups."""
        saved = self._saved(only_shared=True).values()
        return {memory_of(t)[0] for t in saved if issubclass(type(t), Tensor) and is_readable(t)}

    def uncompared_changes(self, is_selected: Callable[[Entry], bool]) -> list[Change]:
        """Return a change for each of some `uncompared` tensors, whose initial values are unknown."""
        return [Change(entry, "fill", MISSING, entry.value) for entry in self.uncompared.values() if is_selected(entry)]

    def include_unsaved_optimizers(self) -> None:
        """Make `changes` include the state of each optimizer that no `state_dict()` has turned out to hold."""
        for optimizer, mirror in self.optimizer_states.values():
            if not mirror and not self._is_saved(optimizer):
                mirror["state"] = None

    def _is_saved(self, optimizer: Optimizer) -> bool:
        """Return whether the training state has an optimizer's tensors, which a wrapper's `state_dict` may omit."""
        if optimizer in self.objects.optimizers and type(optimizer).state_dict is Optimizer.state_dict:
            return True
        states = (each.values() for each in getattr(optimizer, "state", {}).values() if isinstance(each, dict))
        own = [t for values in states for t in values if isinstance(t, Tensor) and is_readable(t)]
        saved = [t for t in self._tensors().values() if is_readable(t)] if own else []
        storages = {memory_of(t)[0] for t in saved}
        copied = [t for t in own if memory_of(t)[0] not in storages]
        shapes = {t.shape for t in copied}
        return {array_hash(t, 0) for t in copied} <= {array_hash(t, 0) for t in saved if t.shape in shapes}

    def read_frames(self) -> None:
        """Bring `frames` up to date, unless the user has excluded everything."""
        if "*" in self.untracked:
            return
        self.frames.read(self.ignored)
        if self.omits_dead_variables:
            self.scope.omitted_variables = dict(map(self._new_dead_variables, user_frames(self.scope)))

    def _new_dead_variables(self, frame: types.FrameType) -> tuple[str, set[str]]:
        """Return the name of a frame's variables, and those of its `dead_variables` that training has created."""
        name = next((name for name, each in self.frames.frames.items() if each is frame), None)
        variables = self.frames.mirrors[name] if name else frame.f_globals
        initial = self.initial.entries.get(id(variables))
        return variables["__name__"], dead_variables(frame).difference(initial.contents if initial else ())

    def is_dead(self, change: Change) -> bool:
        """Return whether a change is that of a variable which the script will assign before it reads it again."""
        if change.entry.kind is not Kind.VARIABLES or change.action != "set":
            return False
        variables = change.entry.value
        functions = [frame for name, frame in self.frames.frames.items() if self.frames.mirrors[name] is variables]
        modules = [frame for frame in user_frames(self.scope) if frame.f_locals is variables]
        return any(is_dead_variable(frame, change.key) for frame in functions + modules)

    def snapshot(self, earlier: Mapping[int, Entry] | None = None, limits: Limits = Limits()) -> Snapshot:  # noqa: B008
        """Return a snapshot of everything that is tracked, using the entries in `earlier` where it has some."""
        self.read_frames()
        saved = (*self._tensors().values(), *self.objects.parameters().values())
        storages = {memory_of(t)[0] for t in saved if is_readable(t)}

        def reuse(value: Any) -> Entry | None:
            is_saved = issubclass(type(value), Tensor) and is_readable(value) and memory_of(value)[0] in storages
            return Entry(value, Kind.OPAQUE) if is_saved else (earlier or {}).get(id(value))

        return Snapshot(self.roots | self.frames.mirrors | self.frames.globals, self.scope, limits, reuse)

    def changes_during(self, call: Callable[[], object]) -> list[Change]:
        """Call a function, and return what it has changed.

        A signal handler may interrupt any other method with this one, so it leaves `frames` and `initial` as they are.
        """
        program = copy.copy(self)
        program.frames = Frames(self.scope)
        program.frames.globals = dict(self.frames.globals)
        program.initial = program.snapshot()
        call()
        return program.changes(program.initial)

    def changes(self, since: Snapshot | None = None, at: Snapshot | None = None) -> list[Change]:
        """Return the changes since a snapshot, by default the initial one. New variables come last."""
        self.read_frames()
        for optimizer, mirror in () if since else self.optimizer_states.values():
            if mirror:
                groups = [{k: v for k, v in group.items() if k != "params"} for group in optimizer.param_groups]
                mirror.update(state=dict(optimizer.state), param_groups=groups)
        for name in self.frames.mirrors.keys() - self.initial.roots.keys():  # a function that each epoch calls
            mirror = self.initial.roots[name] = self.frames.mirrors[name]
            self.initial.entries[id(mirror)] = Entry(mirror, Kind.VARIABLES, {}, key=name)
        found = [
            change
            for change in (since or self.initial).changes(at, exact=bool(since))
            if self.is_tracked(change.name) and (since or not (change.is_activation and self.is_per_group(change.name)))
            if not (change.action == "delete" and change.entry.kind is Kind.VARIABLES)
            if not (isinstance(change.old, DTensor) and isinstance(change.value, nn.Parameter))  # FSDP2's all-gather
        ]
        return sorted(found, key=lambda change: change.is_new_variable)

    def is_reachable(self, value: Any) -> bool:
        """Return whether a tracked variable leads to an object now."""
        entry = self.snapshot(limits=_WITHOUT_ELEMENTS).entries.get(id(value))
        return entry is not None and self.is_tracked(entry.name)

    def is_tracked(self, name: str) -> bool:
        """Return whether neither the user nor an observation has excluded a name."""
        is_ignored = any(prefix in self.ignored or prefix in self._listed for prefix in prefixes(name))
        return not (is_ignored or is_listed(name, self.untracked))

    def is_per_group(self, name: str) -> bool:
        """Return whether a microbatch was seen to change a name, or an object that it is part of."""
        return not self.per_group.isdisjoint(prefixes(name))

    def skip_variables(self, function: Any) -> None:
        """Leave the variables that a lambda names to `variables=`, which saves them."""
        if code := getattr(function, "__code__", None):
            owner = function.__qualname__.split(".")[-3:][0]
            module = str(function.__module__).removeprefix("__main__")
            self._listed |= {f"{owner}().{name}" for name in code.co_freevars}
            self._listed |= {f"{module}.{name}".lstrip(".") for name in code.co_names}

    def has_state_dict(self, change: Change) -> bool:
        """Return whether a change is in an object that was passed to `outlast.run`, and has its own `state_dict`."""
        root = change.entry.owners[0]
        return root.key in self._passed and not isinstance(root.value, nn.Module | Optimizer)

    def library_owner(self, change: Change) -> Entry | None:
        """Return the object of an installed package that a change is in, directly or through its collections."""
        owner = next((o for o in reversed(change.entry.owners) if o.kind in (Kind.OBJECT, Kind.VARIABLES)), None)
        return owner if owner and self.scope.is_in_library(owner.value) else None

    def is_model_metadata(self, change: Change) -> bool:
        """Return whether a change is in a record that a library's model keeps for itself, such as its model card.

        That is an attribute which the library has defined, of an object that only the library's classes lead to.
        """
        owner = self.library_owner(change)
        owners = change.entry.owners
        in_model = [*itertools.dropwhile(lambda entry: id(entry.value) not in self.scope.registered, owners)]
        if not (owner and in_model) or any(self.scope.is_users(type(entry.value).__module__) for entry in in_model):
            return False
        return owner is not change.entry or change.old is not MISSING or hasattr(type(owner.value), str(change.key))

    def is_library_internal(self, change: Change) -> bool:
        """Return whether a change is in a private attribute of an object whose class an installed package defines."""
        owners = change.entry.owners
        members = zip(owners, change.path[1:], strict=False)
        attributes = [(owner, key) for owner, key in members if owner.kind in (Kind.OBJECT, Kind.VARIABLES)]
        if not attributes:
            return False
        owner, key = attributes[-1]
        package = str(type(owner.value).__module__).partition(".")[0]
        is_library = not (package in sys.stdlib_module_names or self.scope.is_users(type(owner.value).__module__))
        return is_library and str(key).startswith("_")

    def library_handle(self, change: Change) -> Entry | None:
        """Return the `library_owner` of a change if it had a file or a lock when the loop began."""
        owner = self.library_owner(change)
        return owner if owner and any(map(holds_resource, owner.contents.values())) else None

    def is_cache(self, change: Change) -> bool:
        """Return whether a library has only added items to one of its dictionaries, as a tokenizer does."""
        if (entry := change.entry).kind is not Kind.DICT or entry.contents is None or not self.library_owner(change):
            return False
        return all(dict.get(entry.value, key, MISSING) is value for key, value in entry.contents.items())

    def write(self, changes: Sequence[Change], at: Snapshot | None = None) -> list[Record]:
        """Return the records of some changes."""
        return self._write(changes, self._saved() if changes else {}, at)

    def write_apart(
        self, changes: Mapping[str, Sequence[Change]], at: Snapshot | None = None
    ) -> dict[str, list[Record]]:
        """Return the records of each name's changes, which refer to no other name's, nor to `uncompared` tensors."""
        saved = self._saved(only_shared=True) if any(changes.values()) else {}
        return {name: self._write(each, saved, at) if each else [] for name, each in changes.items()}

    def _write(self, changes: Sequence[Change], saved: Mapping[str, Any], at: Snapshot | None) -> list[Record]:
        writer = RecordWriter(self.initial, saved, self.clocks, at, self._verified)
        pairs = zip(changes, writer.write_all(changes), strict=True)
        return [self._without_caches(change, record) for change, record in pairs]

    def _without_caches(self, change: Change, record: Record) -> Record:
        """Return a record that leaves to the next process what that makes on demand."""
        if _is_datasets_cache(change, record):
            return Record.unstored(change, record.problem)._replace(is_optional=True)
        return _left_to_process(record) if self._is_made_on_demand(change, record) else record

    def _is_made_on_demand(self, change: Change, record: Record) -> bool:
        """Return whether a new process makes a value if it needs one: a library's cache or helper, or a derived one."""
        is_new = change.action == "set" and (change.old is None or change.old is MISSING)
        is_librarys = bool(self.library_owner(change)) or self.is_library_internal(change)
        is_helper = is_new and record.problem not in ("", ITERATOR) and is_librarys
        if record.problem == ITERATOR:
            is_helper = self.is_saved_elsewhere(change.entry.value if change.value is MISSING else change.value)
        return is_helper or _is_import(change) or self.is_cache(change) or change.entry in self.derived

    def apply(self, records: Sequence[Record], roots: Collection[str]) -> list[Record]:
        """Make the recorded changes, and undo all others under `roots`. Return the records that couldn't be applied.

        New variables and attributes stay, and so does what couldn't have been recorded.
        """
        recorded = {record.subject for record in records}
        others = [
            change
            for change in self.changes()
            if change.subject not in recorded and change.name not in self.clocks.names
            if change.entry.owners[0].key in roots
            if change.key is MISSING or change.old is not MISSING or change.entry.kind is Kind.DICT
            if id(change.entry.value) not in self._before_load
        ]
        for change, record in zip(others, self.write(others), strict=True):
            if not record.problem:
                change.undo()
        reader = RecordReader(self.initial, self._saved())
        failed = [r for r in records if self.is_tracked(r.name) and not (r.text and reader.apply(r))]
        self.lacking_secrets |= reader.lacking_secrets
        self.undecoded = reader.undecoded
        for each in self.objects.others:
            if isinstance(each, StructureChanges):
                each.note_restored(reader.decoded_objects())
        self.frames.write()
        for optimizer, mirror in self.optimizer_states.values():
            if {"state", "param_groups"} <= mirror.keys():
                fill(optimizer.state, mirror["state"])
                for group, values in zip(optimizer.param_groups, mirror["param_groups"], strict=False):
                    group.update(values)
        return failed + [Record.unstored(change) for change in others if change.action == "replace"]

    def _saved(self, only_shared: bool = False) -> dict[str, Any]:
        objects = self.objects
        omitted = tuple(
            f"{key}." for key, o in objects.named.items() if only_shared and not getattr(o, "compared", True)
        )
        modules = submodules(self.objects.named_modules)
        saved = {**self._tensors(), **objects.parameters(), **buffers(modules)[0], **objects.named, **modules}
        for key, optimizer in objects.named_optimizers.items():
            saved |= {f"{key}.param_groups.{i}": group for i, group in enumerate(optimizer.param_groups)}
        return {unwrapped_name(name): value for name, value in saved.items() if not name.startswith(omitted)}


def _left_to_process(record: Record) -> Record:
    """Return the record of a value that a process makes on demand, which it wouldn't if it found a placeholder."""
    return record._replace(is_optional=True, text="" if record.problem == SECRET else record.text)


def _is_datasets_cache(change: Change, record: Record) -> bool:
    """Return whether a dataset has filled or replaced an empty dictionary with what can't be stored, such as views."""
    if record.problem in ("", ITERATOR, SECRET) or not change.dataset:
        return False
    initial = change.entry.contents if change.key is MISSING else change.old
    if type(initial) is not dict or initial or type(change.value) is not dict:
        return False
    # A number or a list beside those objects would be state, such as a position in an open file.
    return all(kind_of_class(type(each)) in (None, Kind.OBJECT, Kind.RESOURCE) for each in change.value.values())


def _is_import(change: Change) -> bool:
    """Return whether Python has put a module into its package, where a stand-in that imports it may have been."""
    if change.entry.kind is not Kind.VARIABLES or not issubclass(type(change.value), types.ModuleType):
        return False
    return sys.modules.get(f"{change.entry.value.get('__name__')}.{change.key}") is change.value


def reachable_entries(scope: Scope, max_objects: int = _WITHOUT_ELEMENTS.objects) -> list[Entry]:
    """Return the objects that the variables on the stack lead to, the nearest first, without copying any tensor."""
    frames = Frames(scope)
    frames.read(ignored=())
    limits = _WITHOUT_ELEMENTS._replace(objects=max_objects)
    return [*Snapshot(frames.mirrors | frames.globals, scope, limits).entries.values()]


def _may_omit_state(o: Any) -> bool:
    """Return whether to look for state that a stateful object's `state_dict()` lacks."""
    is_known = type(o).__module__.startswith(("torch.", "torchtitan.", "outlast."))
    is_complete = is_known and not isinstance(o, nn.Module | Optimizer)
    return not is_complete and getattr(o, "compared", True) and getattr(o, "verified", True)
