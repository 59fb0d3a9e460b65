"""The tracker: whatever training changes is saved and restored, or else no process continues without it.

It finds the values outside any `state_dict()` by comparing the program's objects with a snapshot. That is too slow for
every step, so it happens only at some commits (see `StateTracker.commit`), for each heal, and between epochs. The
values are part of neither the digest nor the lineage, because some of them, such as timers and logs, differ between
groups.

The values of the last commit may be needed in the middle of the next step. A joiner may ask for them after the script's
`global_step += 1` has run, and a stop may abandon the step at that point. So `StateTracker.open_step` copies the
script's variables, the random number generators, and the small objects that were seen to change.

A change that this copy misses is still caught. After a heal, the joiner recomputes one of a peer's microbatches. After
a resume, the first loss is compared with the one that was recorded.
"""

import dataclasses
import io
import re
import time
import weakref
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from enum import Enum
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from outlast.config.context import remedies
from outlast.core.checkpoint.state_dict import StoredState
from outlast.core.run_dir.incomplete import LOST, LOST_VALUES, REMEDY
from outlast.errors import UserError
from outlast.programs.migrations.attributes import EarlierFormat
from outlast.programs.state.stateful_objects import StatefulObjects, display_name
from outlast.programs.state.tracking.derived_tensors import DerivedTensors
from outlast.programs.state.tracking.early_changes import EarlyChanges
from outlast.programs.state.tracking.frames import user_frames
from outlast.programs.state.tracking.hook_flags import HookFlags
from outlast.programs.state.tracking.lost_values import LostValues, describe_problems
from outlast.programs.state.tracking.main_values import MainValues, Report
from outlast.programs.state.tracking.objects import MISSING, Kind, holds_resource
from outlast.programs.state.tracking.ownership import DIFFERS, Comparison, is_changed_by_first, is_listed, summarize
from outlast.programs.state.tracking.program import TrackedProgram
from outlast.programs.state.tracking.records import SECRET, Record
from outlast.programs.state.tracking.snapshot import Change, Entry, Limits, Snapshot, is_same
from outlast.programs.state.tracking.start_times import StartTimes
from outlast.programs.state.tracking.stored import TrackedState
from outlast.utils.messages.startup_notices import SEE_STATE, NoticeCode, StartupNotice

PER_STEP = Limits(objects=200, items=4, length=10_000, elements=256, hashed_bytes=None)
"""The limits of the snapshots that are taken in every step."""
_EPOCH_START_BYTES = 64 << 20
"""The size of the tensors that are kept from an epoch's start, which keeps checkpoints small. When a restarted process
repeats the epoch's opening code, further tensors and long lists have their values from the restored step."""
_EPOCH_START_ITEMS = 200
_MAX_COMPARED = 500
_MAX_CHANGING = 2000
_DERIVED = (
    "warning: {} was computed from the training state inside `with outlast.run` and isn't saved, so a restart computes "
    "it from trained weights. If training depends on it, compute it above `outlast.run`"
)
_LATE_CLASS = "its class didn't exist when the run began"
_LACKING_SECRET = (
    "warning: {} held a secret that this process doesn't have, and now holds a placeholder. Set the secret before "
    "training, or obtain it again in load_state_dict()"
)
_WITHHELD = (
    "warning: {} held a credential that training had obtained. It wasn't saved, so this process has its own value or "
    "a placeholder there. Obtain it again after a restart, or rename its variable if it is no secret"
)
_UNSEEN_OPTIMIZER = "none of the script's variables leads to this optimizer"
_ALTERED = "training has made another one since the restart"
_UNDECODED = "this process can't rebuild it, as when its class was renamed"
_NOT_REMADE = "training hasn't made it again since the restart"
_HASHING_SHARE = 0.01
"""The share of the run's time that may go to hashing large values. Only the start and exported states may exceed it."""
_SIZED = (Kind.ARRAY, Kind.SEQUENCE, Kind.DICT, Kind.SET, Kind.OPAQUE)

Recorded = Sequence[tuple[Change, Record]]


class StateTracker:
    """Decides when a program's changes are recorded and restored, and names those that can't be.

    Args:
        objects: The objects that were passed to `outlast.run`.
        tensors: Returns their tensors.
        log: Logs a line.
        allow_change: The launch's setting of that name.

    Attributes:
        derived: Follows what the script computes from the training state, until the loop begins.
        early: What a trainer has changed before the run began. A front end may replace it until the loop begins.
        main: Hands the values that only the main process changes from one leader to the next.
        lost: Finds the values that can't be stored, and that the program needs.
        starts_afresh: Whether the user has let those start afresh at each resume. Checkpoints keep this.
        recreated: The names that are assigned by code which every restarted process runs again.
        loaded: The state that was loaded since the last commit, if any.
        summary: Describes the values after the last commit to the other groups, if they were examined.
        restores_itself: Whether a loaded state is restored when a step opens, and not by the front end.
        hint: Advice for a failure in the first two steps after values were restored.
        num_commits: How many updates this process has made.
        see_manual: The end of each reported line, which names the page for this kind of program.
    """

    loaded: TrackedState | None = None
    summary: dict[str, Any] | None = None
    restores_itself = True
    hint = ""
    num_commits = 0
    see_manual = SEE_STATE

    def __init__(
        self,
        objects: StatefulObjects,
        tensors: Callable[[], Mapping[str, Tensor]],
        log: Callable[[str], None],
        allow_change: Collection[str] = (),
    ) -> None:
        self._objects = objects
        self._log = log
        self.program = TrackedProgram(objects, tensors)
        self.derived = DerivedTensors()
        self.lost = LostValues(self.program)
        self.starts_afresh = LOST_VALUES in allow_change
        self.recreated = set[str]()
        self._recreated_in_epoch = set[str]()
        self._earlier = [o for o in objects.others if isinstance(o, EarlierFormat)]
        self.early = EarlyChanges()
        self.main = MainValues(self.program, self.report, lambda name: name in self.recreated)
        self.program.main_names = self.main.names
        self._comparisons = {"groups": Comparison(), "ranks": Comparison(first_is_main=True)}
        self._digests = dict[str, str]()
        self._differing: dict[str, list[str]] = {}
        self._epoch_starts = dict[str, Sequence[Record]]()
        self._guards = dict[str, str]()
        self._hook_flags = HookFlags(self.program)
        self._start_times = StartTimes(self.program)
        self._library_internals = set[str]()
        self._unrestored = dict[str, bool]()
        """The loaded values that weren't assigned, and whether the program still has the object that held each."""
        self._reported = set[tuple[str, str]]()
        self._changing: dict[int, Any] = {}
        """The RNGs and the objects that were seen to change, by id."""
        self._committed: Snapshot | None = None
        """Their state after the last commit, while a peer may ask for it."""
        self._records: list[Record] | None = None
        self._other_optimizers = weakref.WeakSet[Optimizer]()
        self._checked_optimizer_classes = set[type]()
        self._may_hash_at = 0.0

    def begin(self) -> None:
        """Take the snapshot from which changes are counted."""
        self.derived.stop()
        with self.early.undone():
            self.program.begin(self.derived)
            self.main.begin()
        self._start_times = StartTimes(self.program)
        early_names = self.early.names_in(self.program.initial)
        self.recreated |= early_names
        self.main.lacks_trial = early_names if self.early.has_other_main else ()
        self._compare_completely(is_required=True)
        generators = [e.value for e in self.program.initial.entries.values() if e.kind is Kind.GENERATOR]
        # An RNG may first draw in an open step, as when an environment's episode ends.
        self._changing |= {id(each): each for each in generators[: _MAX_CHANGING // 2]}
        self.report(sorted(entry.name for entry in self.program.derived if entry.signature is None), _DERIVED)

    def close(self) -> None:
        """Release the program's objects."""
        self.derived.stop()
        self.program.release()
        self._start_times = StartTimes(self.program)
        self.main.close()
        self.early = EarlyChanges()
        self._committed = self.loaded = None
        self.lost = LostValues(self.program)
        self._records = []
        self._changing = {}
        self._epoch_starts = {}

    def report(self, names: Iterable[str], text: str, code: NoticeCode = "tracking_problem") -> None:
        """Log a line about those of the names that it hasn't been logged for. `{}` stands for them."""
        if new := [name for name in names if (text, summarize([name])) not in self._reported]:
            self._reported |= {(text, summarize([name])) for name in new}
            self._log(StartupNotice(code, text.replace("{}", summarize(new)) + self.see_manual))

    def check_optimizer(self, optimizer: Optimizer) -> None:
        """Count an optimizer outside the training state as lost if it has made several steps, and isn't tracked."""
        if optimizer in self._other_optimizers and type(optimizer) not in self._checked_optimizer_classes:
            self._checked_optimizer_classes.add(type(optimizer))
            if not self.program.is_reachable(optimizer):
                self.lost.add(type(optimizer).__name__, _UNSEEN_OPTIMIZER)
            self.program.frames.release_values()
        self._other_optimizers.add(optimizer)

    def report_lacking_secrets(self) -> None:
        """Name the stateful objects' values that were loaded with a placeholder in place of a secret."""
        self.report(sorted(map(display_name, self._objects.references.lacking_secrets)), _LACKING_SECRET)

    # Steps -----------------------------------------------------------------------------------------

    def open_step(self, may_export: bool) -> None:
        """Copy the values that are known to change, if a peer or a stop may need them after the step has begun."""
        program = self.program
        frames = self.program.frames
        self._records = None
        self._report_differences("ranks")
        program.read_frames()
        if may_export and not self.loaded:
            roots = {id(each): each for each in (*frames.mirrors.values(), *frames.globals.values())} | self._changing
            limits = PER_STEP._replace(objects=PER_STEP.objects + min(len(self._changing), _MAX_CHANGING))
            self._committed = Snapshot(roots, program.scope, limits, skipped=program.initial.entries)

    def lacks_committed_values(self) -> bool:
        """Return whether the open step may have changed an array or collection too large for `open_step` to copy."""
        entries = self._committed.entries if self._committed else {}
        large = [e for key, e in entries.items() if key in self._changing and e.contents is None and e.kind in _SIZED]
        return any(type(e.signature) is not tuple or e.signature[1] != e.value._version for e in large)

    def begin_update(self) -> None:
        """Note that a step's microbatches are done, so that no peer can ask for the previous state.

        Raises:
            UserError: A loaded value couldn't be restored, so the step may have been computed without it.
        """
        self._check_lost({name: _UNDECODED for name, is_held in self._unrestored.items() if is_held})
        absent = [name for name, is_held in self._unrestored.items() if not is_held]  # as after an edit of the script
        self.report(absent, "warning: {} had changed before the restart, and could not be restored")
        self._committed = None
        self._records = None
        self._unrestored = {}
        for each in self._earlier:
            each.values = {}

    def commit(self, step: int, is_checkpoint: bool) -> bool:
        """Note that an update has ended, and return whether the values were examined.

        They are after a process's first two steps, at checkpoints and at powers of two.

        Raises:
            UserError: A value that was taken for a cache has come back with other contents.
        """
        self.hint = self.hint if self.loaded else ""
        self.loaded = self.summary = self._records = self._committed = None
        self.num_commits += 1
        self.program.step = step
        self.lost.on_commit()
        is_required = is_checkpoint or self.num_commits <= 2
        if is_due := is_required or step.bit_count() == 1:
            is_complete = self._compare_completely(is_required)
            ranks = self._objects.ranks
            records, self.summary = self._examine()
            self._records = records if is_complete else None
            self._check_lost(dict.fromkeys(self.lost.altered, _ALTERED))
            self._hook_flags.mark_examined()
            self.compare([] if ranks.layout else ranks.all(self.summary), "ranks")  # each rank of a mesh saves its own
        self.program.clocks.is_starting = self.num_commits < 2
        return is_due

    def receive(self, reports: Sequence[Mapping[str, Any]], has_peers: bool, is_synchronous: bool) -> None:
        """Learn the main process's values from a quorum. See `MainValues.receive` for the arguments."""
        ranks = self._objects.ranks
        has_own_values = bool(ranks.layout and ranks.rank)  # each rank of a mesh saves its own
        parsed = [Report(**report) for report in reports]
        if self.main.receive(parsed, has_peers, is_synchronous, only_owned=has_own_values):
            self._records = None

    def _compare_completely(self, is_required: bool) -> bool:
        """Hash the large arrays and collections, if that is required or within their share of time. Return if it is."""
        started_at = time.monotonic()
        if not is_required and started_at < self._may_hash_at:
            return False
        self.program.initial.compare_completely()
        self._may_hash_at = started_at + (time.monotonic() - started_at) / _HASHING_SHARE
        return True

    def begin_epoch(self, epoch: int, kept: Collection[int] = ()) -> list[Change]:
        """Record the values with which a restarted process repeats an epoch's opening code, and return the changes."""
        self._compare_completely(is_required=bool(self.loaded))
        self.program.include_unsaved_optimizers()
        changes = self.program.changes()
        if str(epoch) not in self._epoch_starts:
            records = {change.subject: Record.unstored(change) for change in changes}
            short = [c for c in changes if c.action != "append" or len(c.value) <= _EPOCH_START_ITEMS]
            written = self.program.write(short)
            self.lost.on_moment(short, written)
            while len(fitting := _within_budget(short, written)) < len(short):
                short = fitting
                written = self.program.write(short)  # again, because a record may refer to the values in another
            for record in written:
                records[record.subject] = record._replace(tensors=[t.to("cpu", copy=True) for t in record.tensors])
            self._epoch_starts = {number: each for number, each in self._epoch_starts.items() if int(number) in kept}
            self._epoch_starts[str(epoch)] = [*records.values()]
        return changes

    @contextmanager
    def opening_code(self, epoch: int | None = None, kept: Collection[int] = ()) -> Iterator[list[Change]]:
        """Context manager for the start of training or of an epoch, which a restarted process runs again.

        It yields a list that receives the changes for which a restart must run that code: those which can't be stored,
        and which so need no warning, and those which the code may also have registered out of the tracker's sight.
        """
        changes = self.program.changes() if epoch is None else self.begin_epoch(epoch, kept)
        before = {change.subject: _parts(change) for change in changes}
        with self._hook_flags.starting() if epoch is None else nullcontext():
            yield (found := [])
        new = [c for c in self.program.changes() if not is_same(before.get(c.subject), _parts(c))]
        recorded = zip(new, self.program.write(new), strict=True)
        found += [change for change, record in recorded if record.problem or record.may_be_registered]
        self._recreated_in_epoch = {change.name for change in found}
        self.recreated |= self._recreated_in_epoch if epoch is None else set()

    # Saving ----------------------------------------------------------------------------------------

    def state(self) -> TrackedState:
        """Return the values after the last commit, and keep them until the next step opens."""
        program = self.program
        if self.loaded or not program.initial.roots:
            return self.loaded or TrackedState()
        if self._records is None:
            self._compare_completely(is_required=True)
            self._records, _ = self._examine()
        records = [record for record in self._records if program.is_tracked(record.name)]
        roots = [*program.initial.roots]
        return TrackedState(
            records,
            self._epoch_starts,
            roots,
            program.ignored,
            self._guards,
            has_early_changes=self.early.was_observed,
            main_names=self.main.names(),
            hidden_names=sorted(self.main.hidden),
            withheld_names=sorted(map(display_name, self._objects.references.withheld)),
            start_times=self._start_times.export(),
            lost=self._lost_values(),
            expected=self.lost.expected | self.lost.missing,
            allows_lost=self.starts_afresh,
        )

    def _lost_values(self) -> dict[str, str]:
        late_classes = sorted(map(display_name, self._objects.references.late_classes))
        problems = self.lost.problems | dict.fromkeys(late_classes, _LATE_CLASS)
        return {name: problem for name, problem in problems.items() if self.program.is_tracked(name)}

    def completeness(self, state: TrackedState) -> dict[str, str]:
        """Return the metadata that marks a checkpoint as incomplete, if it is. All ranks call this together."""
        lost = self._objects.ranks.error("" if self.starts_afresh else describe_problems(state.lost))
        return {LOST: lost, REMEDY: _remedy(state.lost)} if lost else {}

    def discard_records(self) -> None:
        """Make `state` examine the values again, because the caller has changed one since the last commit."""
        self._records = None

    def report_saved(self) -> None:
        """List what a checkpoint holds for the first time, and what it leaves to each process."""
        names = [r.name for r in self.state().records if not r.problem and (r.tensors or not r.is_optional)]
        names = [name for name in names if name not in self._library_internals]
        reasons = {name: "a reading of this process's clock" for name in names if name in self.program.clocks.names}
        saved = [name for name in names if name not in reasons]
        self.report(saved, "also saving what training has changed: {}", "saved_values")
        self.report(_withheld_names(self.state()), "not saving the credential in {}", "saved_values")
        reasons |= self.program.ignored
        for reason in sorted(set(reasons.values()) - {""}):
            omitted = [name for name in reasons if reasons[name] == reason]
            self.report(omitted, f"not saving {{}}: {reason}", "saved_values")

    def _examine(self) -> tuple[list[Record], dict[str, Any]]:
        """Return the records of the changes and a summary for `Comparison`, and name what can't be restored."""
        program = self.program
        earlier = self._digests
        program.include_unsaved_optimizers()
        uncompared = program.uncompared_changes(lambda entry: self.main.is_followed(entry.name))
        changes, of_leader = self.main.replace_own(uncompared + program.changes(at=self._committed), self._committed)
        records = program.write(changes, self._committed)
        recreated = self.recreated | self._recreated_in_epoch
        records = self.lost.examine(changes, records, recreated, is_first_step=self.num_commits <= 1)
        self._digests = {record.name: record.digest() for record in records}
        self._changing |= {id(c.entry.value): c.entry.value for c in changes if self._is_copied_in_steps(c.entry)}
        self._library_internals = {change.name for change in changes if program.is_library_internal(change)}
        recorded = [*zip(changes, records, strict=True)]
        self._update_guards([(change, record) for change, record in recorded if change.name not in earlier], earlier)
        self._examine_hook_flags([c for c in changes if earlier.get(c.name) != self._digests[c.name]])
        # A value that the leader's has replaced isn't compared, even if the next quorum shows that all groups have it.
        replaced = {record.name: ["", "", False, False] for record in of_leader}
        return records + of_leader, replaced | self._summarize(recorded, earlier)

    def _examine_hook_flags(self, new: Sequence[Change]) -> None:
        self.report(
            [name for name in self._hook_flags.examine(new) if name not in self._guards],
            "warning: {} has changed at about the time that a hook was registered, and a restart restores values but "
            f"not hooks. If it says that the hook is there, pass {_untracked()}, or register the hook before training",
        )

    def _is_copied_in_steps(self, entry: Entry) -> bool:
        """Return whether `open_step` should copy an object that has changed."""
        if entry.owners[0].key in self.program.optimizer_states:  # those change only in the update
            return False
        is_small = isinstance(entry.value, np.ndarray) and entry.value.size <= PER_STEP.elements
        return entry.kind is not Kind.ARRAY or entry.value.ndim == 0 or len(entry.owners) <= 2 or is_small

    def _update_guards(self, new: Recorded, earlier: Mapping[str, str]) -> None:
        """Note what has first changed together with a value that can't be stored, until it changes again."""
        self._guards = {
            flag: name for flag, name in self._guards.items() if self._digests.get(flag) == earlier.get(flag)
        }
        others = [change for change, _ in new if change.key != "training"]
        flags = [change for change in others if type(change.value) is bool]
        storable = [change for change, record in new if not record.problem]
        for change in (change for change, record in new if record.problem):
            self._guards |= {other.name: change.name for other in storable if _is_set_up_with(other, change)}
            self._guards |= {flag.name: change.name for flag in flags if _guards(flag, change)}
            if handle := self.program.library_handle(change):  # as an image that has loaded
                self._guards |= {other.name: change.name for other in others if handle in other.entry.owners}

    def _summarize(self, recorded: Recorded, earlier: Mapping[str, str]) -> dict[str, Any]:
        program = self.program
        summary = dict[str, Any]()
        for change, record in recorded:
            is_compared = not (record.problem or change.entry.kind is Kind.ARRAY or change.key == "training")
            if is_compared and len(summary) < _MAX_COMPARED:
                name = record.name
                digest = self._digests[record.name]
                is_log = change.action == "append" and program.library_owner(change)  # such as episodes' durations
                may_differ = is_log or name in program.clocks.names or program.is_per_group(name)
                # The groups compare a `state_dict()` itself. Only one that has loaded it may see new objects there.
                may_differ = may_differ or program.was_loaded(change)
                # Saving a model, or timing its evaluation, changes its metadata. A flag must still be seen to differ.
                is_data = type(change.value) is not bool and change.entry.kind is not Kind.GENERATOR
                may_differ = may_differ or (is_data and program.is_model_metadata(change))
                is_new = earlier.get(name) != digest
                summary[name] = ["" if may_differ else digest, type(change.value).__name__, is_new, record.is_optional]
        return summary

    def compare(self, summaries: Sequence[Mapping[str, Any]], between: str = "groups") -> None:
        """Name the values that differ between groups or ranks, and stop tracking those that belong to a process."""
        complete = [each for each in summaries if len(each) < _MAX_COMPARED]
        compared = [{name: row for name, row in each.items() if not self.main.is_followed(name)} for each in complete]
        found = [*self._comparisons[between].differing(compared)]
        for name, is_own, is_optional in found:
            if is_own:
                self.program.ignored[name] = "" if is_optional else f"it differs between {between}"
        self._differing[between] = [name for name, is_own, is_optional in found if not (is_own or is_optional)]
        if between == "groups" and len(complete) == len(summaries):
            self.main.add_hidden([name for name in self._differing[between] if is_changed_by_first(name, compared)])
        # Ranks are compared before the quorum that may show a value to be the main process's. If all groups have
        # created it in the first step, only the second shows that.
        if between == "groups" and self.num_commits != 1:
            self._report_differences(between)

    def _report_differences(self, between: str) -> None:
        self.report(
            [name for name in self._differing.pop(between, ()) if not self.main.is_followed(name)],
            DIFFERS.format(between),
        )

    # Restoring -------------------------------------------------------------------------------------

    def load(self, stored: StoredState) -> None:
        """Read a state's tracked values, for `restore`. All ranks call this together.

        Raises:
            UserError: The state lacks a lost value.
        """
        if self.program.initial.roots and not self.loaded:  # this process keeps its hooks, and so their flags
            self._hook_flags.examine(self.program.changes())
        functions = [frame.f_code.co_name for frame in user_frames(self.program.scope)]
        self.loaded = state = TrackedState.read(stored, self._objects.parameters().values(), functions)
        self.starts_afresh |= state.allows_lost
        self._check_lost(state.lost)
        if not (state.lost or self.starts_afresh) and stored.facts.get(LOST):  # only another rank had the value
            raise _lost_error(stored.facts[LOST])
        self._epoch_starts = dict(state.epoch_starts)
        self._guards = dict(state.guards)
        self._digests = {record.name: record.digest() for record in state.records}
        self.summary = None
        self.program.ignored |= state.ignored
        self.main.on_load(state.main_names, state.hidden_names)

    def check_missing(self) -> None:
        """Check at the end of training that the caches of an earlier process have come back.

        Raises:
            UserError: One hasn't, so it was state, which the rest of the script may need.
        """
        self._check_lost(dict.fromkeys(sorted(self.lost.missing), _NOT_REMADE))

    def _check_lost(self, problems: Mapping[str, str]) -> None:
        """Reject a loaded state that lacks some values, unless the user has allowed that, or has excluded them."""
        problems = {name: problem for name, problem in problems.items() if self.program.is_tracked(name)}
        if problems and not self.starts_afresh:
            raise _lost_error(describe_problems(problems), problems)
        self.report(problems, "notice: {} couldn't be stored, and starts afresh")

    def restored_library_names(self) -> list[str]:
        """Return the names of the loaded values that belong to objects of installed packages, until the next commit."""
        program = self.program
        records = self.loaded.records if self.loaded else ()
        restored = {record.name for record in records if not record.problem}
        changes = [change for change in program.changes() if change.name in restored and change.key != "training"]
        return [c.name for c in changes if program.library_owner(c) or program.is_library_internal(c)]

    def changed_since(self, epoch: int) -> set[str]:
        """Return the names whose loaded values differ from those with which an epoch of that state began."""
        state = self.loaded or TrackedState()
        at_start = {(record.name, record.text) for record in state.epoch_starts.get(str(epoch), ())}
        return {name for name, _ in at_start ^ {(record.name, record.text) for record in state.records}}

    def forget(self, roots: Collection[str]) -> None:
        """Drop the loaded values under some roots, which then start afresh."""
        if state := self.loaded:
            records = [record for record in state.records if not is_listed(record.name, roots)]
            others = [root for root in state.roots if root not in roots]
            self.loaded = dataclasses.replace(state, records=records, roots=others, epoch_starts={})

    def restore(self, epoch: int | None = None) -> None:
        """Assign the loaded values, if any, or those with which an epoch of the loaded state began.

        A front end calls this with the epoch before it repeats that epoch's opening code, and without one afterwards.
        The epoch's records omit large values, so they are applied on top of the current ones.
        """
        if not (state := self.loaded):
            return
        with nullcontext() if state.has_early_changes else self.early.included_in(self.program.initial):
            self._assign_loaded(state, epoch)
        self.main.on_restore(state.records)

    def _assign_loaded(self, state: TrackedState, epoch: int | None) -> None:
        for each in self._earlier:
            each.apply()
        program = self.program
        made = {change.name for change in program.changes()} if state.guards else ()
        flags = [flag for flag, guarded in state.guards.items() if guarded not in made]
        records = [record for record in state.records if record.name not in flags and program.is_tracked(record.name)]
        failed = program.apply(records, state.roots)
        needed = [record.name for record in failed if not (record.is_optional or record.problem)]
        self._unrestored = {name: name in program.undecoded for name in needed}
        applied = {record.name for record in records} - {record.name for record in failed}
        self.lost.missing = {name: digest for name, digest in state.expected.items() if name not in applied}
        self._start_times.restore(state.start_times, changed={record.name for record in state.records})
        self.report(withheld := _withheld_names(state), _WITHHELD)
        self.report(sorted(program.lacking_secrets.difference(withheld)), _LACKING_SECRET)
        if self._objects.trained_names & self._objects.initially_frozen:  # the first process didn't follow those
            self.report(sorted({e.name for e in program.derived} - {record.name for record in records}), _DERIVED)
        if (start := state.epoch_starts.get(str(epoch))) is not None:
            program.apply([record for record in start if record.name not in flags], state.roots)
        else:
            self.report(flags, "not restoring {}: it was set together with something that this process must set up")
        if names := summarize(record.name for record in records if not (record.problem or record.is_optional)):
            self.hint = f"these were just restored: {names}. If one belongs to the process, pass {_untracked()}"


def _lost_error(lost: str, names: Iterable[str] = ()) -> UserError:
    return UserError(f"the run can't continue as it would have from its checkpoint, because {lost}. {_remedy(names)}")


def _remedy(lost_names: Iterable[str]) -> str:
    names = [name.partition("().")[2] or name for name in lost_names]
    is_plain = bool(names) and all(re.fullmatch(r"[\w.]+", name) for name in names)  # so that a shell passes them on
    untracked = remedies.option("untracked", names) if is_plain else _untracked()
    return (
        f"If that doesn't matter, pass {untracked}. Otherwise create it before training, and start a new run in "
        "another directory or store. To continue from the newest checkpoint anyway, with all such values starting "
        f"afresh, pass {remedies.allow_change([LOST_VALUES])}"
    )


def _withheld_names(state: TrackedState) -> list[str]:
    """Return the names of the values that a state has without their secrets."""
    return sorted({*state.withheld_names, *(r.name for r in state.records if r.problem == SECRET and r.text)})


def _untracked() -> str:
    return remedies.option("untracked", ["NAME"])


def _parts(change: Change) -> tuple[Any, ...]:
    """Return a change's value, or the items of a collection, of which each change has a new copy."""
    value = change.value
    cls = type(value)
    if cls in (dict, set) and change.key is MISSING:
        return tuple(value.items()) if cls is dict else tuple(sorted(map(id, value)))
    return tuple(value[-_EPOCH_START_ITEMS:]) if cls is list else (value,)


def _within_budget(changes: Sequence[Change], records: Sequence[Record]) -> list[Change]:
    """Return the changes whose records are small enough to be kept from the start of an epoch."""
    kept = list[Change]()
    budget = _EPOCH_START_BYTES
    for change, record in zip(changes, records, strict=True):
        is_dense = all(type(t) is Tensor and t.layout is torch.strided for t in record.tensors)
        if is_dense and (size := sum(t.nbytes for t in record.tensors)) <= budget:
            kept.append(change)
            budget -= size
    return kept


def _is_set_up_with(change: Change, function: Change) -> bool:
    """Return whether an object has got a name together with a function that can't be stored.

    With only the name restored, the object would never set the function again. A number or a tensor is state instead.
    """
    is_same_object = change.entry is function.entry and change.entry.kind is Kind.OBJECT
    were_unset = all(each.action == "set" and (each.old is None or each.old is MISSING) for each in (change, function))
    return is_same_object and were_unset and callable(function.value) and isinstance(change.value, str | Enum)


def _guards(flag: Change, change: Change) -> bool:
    """Return whether a flag could mean that a value has been set up, as for a log file but not a progress bar."""
    value = change.value
    if change.action != "set" or not (flag.entry is change.entry or isinstance(value, nn.Module)):
        return False
    if not holds_resource(value):
        return not change.is_new_variable and (callable(value) or type(change.old) is not type(value))
    is_temporary = (
        value.closed if isinstance(value, io.IOBase) else change.is_new_variable and hasattr(value, "__iter__")
    )
    return not is_temporary and (change.old is None or change.old is MISSING)
