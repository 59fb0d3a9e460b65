"""Watches of a run's tracked values, and of everything else that its checkpoints hold."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from torch import Tensor

from outlast.core.parallel.shards import reshard
from outlast.programs.effects.lists import ListStandIn
from outlast.programs.effects.obstacles import Unavailable
from outlast.programs.effects.training_watch import tensor_dicts, watch_flags, watch_optimizer_states, watch_schedules
from outlast.programs.effects.watch import Watch, can_undo, combine, watch_members, watch_objects
from outlast.programs.state.tracking.hook_flags import without_hook_flags
from outlast.programs.state.tracking.objects import Kind, Scope, c_memory
from outlast.programs.state.tracking.ownership import prefixes
from outlast.programs.state.tracking.program import TrackedProgram
from outlast.programs.state.tracking.snapshot import Change, Limits, Snapshot


class ProgramWatch(Watch):
    """Watches the tracked values: the script's variables, and the objects that they lead to.

    Args:
        program: The run's tracked objects.
        others: Further objects.
        limits: Bound the cost for the tracked values.
        reads_large_arrays: Whether a change to any element of a large array in host memory is found.
    """

    def __init__(
        self,
        program: TrackedProgram,
        others: Watch | None = None,
        limits: Limits = Limits(),  # noqa: B008
        reads_large_arrays: bool = False,
    ) -> None:
        self._program = program
        self._others = others or Watch()
        self._tracked = program.snapshot(limits=limits)
        self._reads_large_arrays = reads_large_arrays
        self._read_large_arrays()
        super().__init__(self._tracked, *self._others.snapshots, mirrors=self._others.mirrors)

    def changes(self) -> Sequence[Change]:
        """Return the changes, except for those that the program doesn't track. New variables come last."""
        self._read_large_arrays()
        return [*self._others.changes(), *self._program.changes(self._tracked)]

    def hook_flags(self, changes: Sequence[Change]) -> set[str]:
        """Return the names of those changes that may only say that a new hook of PyTorch is there."""
        others = without_hook_flags(self._tracked, changes)
        return {change.name for change in changes} - {change.name for change in others}

    def _read_large_arrays(self) -> None:
        if self._reads_large_arrays:
            self._tracked.compare_completely()

    def _read_variables(self) -> None:
        self._program.read_frames()

    def _write_variables(self) -> None:
        self._program.frames.write()


class StateWatch(ProgramWatch):
    """Watches everything that a checkpoint holds: also the models' tensors and flags, the optimizers and schedulers.

    Args:
        program: The run's tracked objects.
        roots: Further objects, by name.
        owners: Likewise, but only their own attributes are compared.
    """

    def __init__(self, program: TrackedProgram, roots: Mapping[str, Any], owners: Mapping[str, Any]) -> None:
        objects = program.objects
        self._models = objects.modules()
        self._reshard()
        flags = watch_flags(objects.parameters(), objects.tree.submodules())
        others = combine(watch_members(owners), watch_schedules(objects), watch_optimizer_states(objects), flags)
        super().__init__(program, others, reads_large_arrays=True)
        known = self._tracked.entries
        new_roots = {name: root for name, root in roots.items() if id(root) not in known}
        known_arrays = {key for key, entry in known.items() if entry.kind is Kind.ARRAY}
        self.snapshots += (
            Snapshot(new_roots, replace(program.scope, follows_code=False), skipped=known),
            Snapshot(tensor_dicts(self._models, "_buffers", "_parameters"), Scope(), skipped=known_arrays),
        )

    @property
    def resources(self) -> dict[str, Any]:
        """The program's open files, experiment trackers and the like, by name."""
        return {entry.name: entry.value for entry in self.entries if entry.kind is Kind.RESOURCE}

    def changes(self) -> list[Change]:
        """Return the changes that could affect later code, even to values that the user has excluded from tracking."""
        self._reshard()
        self._read_variables()
        self._read_large_arrays()
        return [
            change for change in without_hook_flags(self._tracked, self._compare(exact=True)) if self._matters(change)
        ]

    def has_stand_in(self, changes: Sequence[Change]) -> bool:
        """Return whether some changes have stored a stand-in, where the plain program would store the object itself."""
        values = dict(enumerate(change.value for change in changes))
        reached = watch_objects(values, self._program.scope, Limits(hashed_bytes=None), outside=self._tracked)
        return any(issubclass(type(entry.value), Unavailable | ListStandIn) for entry in reached.entries)

    def _matters(self, change: Change) -> bool:
        program = self._program
        belongs_to_process = any(prefix in program.ignored for prefix in prefixes(change.name))
        is_equal = can_undo(change) and change.is_equal  # without a copy, only a sample of the elements is compared
        return not (belongs_to_process or is_equal or program.is_cache(change) or _is_shared_with_workers(change))

    def _reshard(self) -> None:
        for model in self._models:
            reshard(model)


def _is_shared_with_workers(change: Change) -> bool:
    """Return whether a change is in a dataset's shared memory, which a loader's workers may write at any time."""
    value = change.entry.value
    is_shared = value.is_cpu and value.is_shared() if issubclass(type(value), Tensor) else c_memory(value) is not None
    return is_shared and bool(change.dataset)
