"""The values that only a program's main process changes, such as a best score under `if run.is_leader`.

A program has one main process for its whole life, but the leader that plays it changes. So after a commit, each group
adds a `Report` to its quorum request. It names what the group has changed, and the leader's also has the records of the
main process's values. Followers keep those records beside their own values, export them in place of their own, and
assign them when they become the leader. Every report has all the values, so no group depends on an earlier one. A value
that is too large for that is only named, and a follower can then replace the leader only by loading its checkpoint.

A full examination is too slow for every step, so `ChangeProbe` finds the changes. It runs once the program has tested
for the main process, if the group has peers or already knows of such values. `ownership.find_owner` decides from the
reported names which values are the main process's. If the groups' changes can't be compared, as after a heal, the
followers compare the records with their own.

A follower doesn't apply the records, so that it behaves as another rank of DDP. When it becomes the leader, it skips a
value that it has changed since, so an outdated record never reverts one. If the previous quorum had no request with
these values, the followers pass on their copies.
"""

import base64
import json
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import Any

import torch
from torch import Tensor

from outlast.core.gradients.numerics.tensor_hash import dtype_named, tensor_bytes, tensor_from_bytes
from outlast.programs.state.tracking.change_probe import ChangeProbe, holder_name
from outlast.programs.state.tracking.growing_lists import GrowingList
from outlast.programs.state.tracking.objects import MISSING, Kind, holds_resource
from outlast.programs.state.tracking.ownership import DIFFERS, Owner, find_owner, prefixes
from outlast.programs.state.tracking.program import TrackedProgram
from outlast.programs.state.tracking.records import Record
from outlast.programs.state.tracking.snapshot import Change, Snapshot
from outlast.utils.stored_types import SCALARS

MAX_BYTES = 128 << 10
"""The size of all values in a report, which goes through the lighthouse in every step."""
_OUTDATED = (
    "warning: this group is now the leader, but the previous one didn't send its latest {}, which only the main "
    "process changes. Its last changes are lost"
)
_LACKS_TRIAL = (
    "warning: this group is the leader, but wasn't the main process in the sanity check, which has changed {}. If a "
    "hook resets that only in the main process, the next validation still has it: reset it in every process"
)


@dataclass(frozen=True)
class Report:
    """What a group tells the others after a commit. Its fields are JSON.

    Attributes:
        since: The commit after which the group made `changed`, or None if it has loaded a state since.
        changed: The result of `ChangeProbe.take`.
        is_equal: For each of the last `values` whose owner was unknown, whether a follower had the same.
        is_main: Whether the group has led the last update. Only then does it send the remaining fields, unless it
            passes them on for a leader that was lost.
        values: The encoded records of each value that belongs to the main process, or whose owner is unknown.
        unsent: The names of further such values, which only a checkpoint can hold. Each has a hash if its owner is
            unknown.
        owned: The names that belong to the main process.
        shared: The names of further `values`, which all semi-synchronous groups have changed so far.
        optional: The names that a new leader can do without, such as flags, files and the loop's temporary variables.
    """

    since: int | None = None
    changed: Mapping[str, str] = field(default_factory=dict)
    is_equal: Mapping[str, bool] = field(default_factory=dict)
    is_main: bool = False
    values: Mapping[str, str] = field(default_factory=dict)
    unsent: Mapping[str, str] = field(default_factory=dict)
    owned: Sequence[str] = ()
    shared: Sequence[str] = ()
    optional: Sequence[str] = ()


class MainValues:
    """Sends the main process's values while this group leads, and keeps them while it follows.

    Args:
        program: The tracked program.
        warn: Logs a line about some names, once for each; see `StateTracker.report`.
        is_recreated: Returns whether a name is assigned by code that a new leader runs again.

    Attributes:
        is_asked: Whether the program has tested for the main process. Until it does, all processes run the same code,
            and a step costs nothing here. A framework's loop does so in every step.
        lacks_trial: The names that this process has changed in a trial as a follower, until it gets the main process's.
        is_main: Whether this process has the role of the main process.
        is_current: Whether it has that role, or the report or the state of the last commit.
        lacking: The names that the last report hasn't carried, if this process is a follower.
        hidden: The names that only a full examination has found to be the main process's, and that no report carries.
        follows_within_step: Whether the run calls `set_role` after a step's all-reduce. A front end that is still
            observing the step's batches at that time does so itself, later.
    """

    def __init__(
        self, program: TrackedProgram, warn: Callable[[Iterable[str], str], None], is_recreated: Callable[[str], bool]
    ) -> None:
        self._program = program
        self._warn = warn
        self._is_recreated = is_recreated
        self.is_asked = False
        self.lacks_trial: Collection[str] = ()
        self.follows_within_step = True
        self._probe: ChangeProbe | None = None
        self._probed_at: int | None = 0
        self._report: Report | None = None
        self._changed_before_update: Collection[str] = ()
        """What this follower has changed in the last step until the end of its microbatches."""
        self._has_peers = self.is_main = self._is_loaded = False
        self.lacking: Sequence[str] = ()
        self.hidden = set[str]()
        self._is_synchronous = True
        self._was_main_absent = False
        """Whether the last quorum had no report of the main process."""
        self._owners: dict[str, Owner] = {}
        self._values: dict[str, str] = {}
        """The encoded records that this group sends, or has received."""
        self.is_current = True
        self._own_digests: dict[str, str] = {}
        """A follower's own value of each received name, when the leader's was last known to replace it."""
        self._is_equal: dict[str, bool] = {}
        self._pending = set[str]()
        """The names that the leader encodes at its next commit, even if they don't change again."""
        self._unsent: dict[str, str] = {}
        self._unrestorable = set[str]()
        """The names that neither a report nor a checkpoint takes to another process."""
        self._lists: dict[str, GrowingList] = {}
        self._optional = set[str]()
        self._assigned = set[str]()
        """The names whose values this process has taken over from an earlier main process."""

    def begin(self) -> None:
        """Start to look for changes, once the program has its initial snapshot."""
        self._probe = ChangeProbe(self._program)

    def close(self) -> None:
        """Release the program's objects."""
        self._probe = None
        self._values = {}
        self._lists = {}

    def is_followed(self, name: str) -> bool:
        """Return whether a difference in a name needs no other warning, because it is a value of the main process."""
        return any(
            prefix in self._values
            or prefix in self.hidden
            or (self._owners.get(prefix) is Owner.MAIN and prefix not in self._optional)
            for prefix in prefixes(name)
        )

    def names(self) -> list[str]:
        """Return the names that are known to belong to the main process, and that a new leader needs."""
        return sorted(self._owned() - self._optional)

    def unsent_names(self) -> list[str]:
        """Return the names that the leader's reports can't carry, and that a new leader may need."""
        return sorted({*self._unsent, *filter(self._is_sendable, self.hidden)})

    def has_unreported_changes(self) -> bool:
        """Return whether the open step has changed something that the followers may not, apart from a temporary."""
        changed = self._probe.peek() if self._probe and self.is_asked and self._has_peers else ()
        names = [n for n in changed if self._is_sendable(n) and self._owners.get(n, Owner.MAIN) is Owner.MAIN]
        changes = (change for each in self._changes_of(names).values() for change in each)
        return any(not (c.is_new_variable and (type(c.value) in SCALARS or holds_resource(c.value))) for c in changes)

    def _owned(self) -> set[str]:
        return {name for name, owner in self._owners.items() if owner is Owner.MAIN and self._is_sendable(name)}

    def _is_sendable(self, name: str) -> bool:
        return self._program.is_tracked(name) and not self._program.is_per_group(name)

    # Sending ---------------------------------------------------------------------------------------

    def end_microbatches(self) -> None:
        """Note what a follower has changed in a synchronous step so far, when the groups had different work."""
        is_watching = self._report is not None and self._is_synchronous and not self.is_main
        self._changed_before_update = self._probe.peek() if self._probe and is_watching else ()

    def commit(self, number: int, is_thorough: bool) -> None:
        """Prepare the report of a commit, which is a synchronous step or a round.

        Args:
            number: The commit's number.
            is_thorough: Whether to encode all values again, in case the probe has missed a change deep inside one.
        """
        self._report = None
        self._is_loaded = False
        self.is_current = self.is_main
        has_values = bool(self._values or self._pending or self.hidden or Owner.MAIN in self._owners.values())
        if not (self._probe and (has_values or (self.is_asked and self._has_peers))):
            return
        changed = {name: mark for name, mark in self._probe.take().items() if self._is_sendable(name)}
        since, self._probed_at = self._probed_at, number
        if self.is_main:
            if is_thorough:
                self._lists = {}
            self._encode_changed([*changed, *self._values] if is_thorough else changed)
        self._report = Report(since, changed, self._is_equal)

    def _encode_changed(self, changed: Iterable[str]) -> None:
        """Bring the leader's values up to date. One whose owner is unknown is sent only while peers can judge it.

        After a round, so is any other. If only the leader has changed it, the next round would be too late.
        """
        names = {*self._pending, *changed}
        if self._is_synchronous or not self._has_peers:
            names = {name for name in names if self._owners.get(name, Owner.MAIN) is Owner.MAIN}
        owned = self._owned()
        # A value of the main process that has once been too large isn't encoded again.
        names = {name for name in names if self._is_sendable(name) and not (name in self._unsent and name in owned)}
        self._pending = names - self._owners.keys()
        unchanged = owned - names
        self._values = {name: text for name, text in self._values.items() if name in unchanged}
        changes = self._changes_of(names if self._has_peers else names - self._pending)
        records = self._write(changes, owned)
        texts = {
            name: _to_text(records[name]) for name in changes if self._classify(name, changes[name], records[name])
        }
        spare_bytes = MAX_BYTES - sum(map(len, self._values.values()))
        for name, text in sorted(texts.items(), key=lambda item: (item[0] not in owned, len(item[1]))):
            if text and len(text) <= spare_bytes:
                self._values[name] = text
                spare_bytes -= len(text)
            elif self._is_needed(name, changes[name]):
                self._unsent[name] = "" if name in owned else _digest(records[name])
        self._pending -= changes.keys() - self._values.keys()

    def _is_needed(self, name: str, changes: Sequence[Change]) -> bool:
        """Return whether a large value is worth a checkpoint. Even a variable of the loop may be a result."""
        is_new_variable = any(change.is_new_variable for change in changes)
        return not self._is_recreated(name) and (is_new_variable or name not in self._optional)

    def _write(self, changes: Mapping[str, Sequence[Change]], owned: Collection[str]) -> dict[str, list[Record]]:
        """Return the records of each name's changes. Of a list that has only grown, just the new items are encoded."""
        grown = dict[str, list[Record]]()
        for name in changes.keys() & owned:
            growing = self._lists.setdefault(name, GrowingList(lambda change: self._program.write([change])[0]))
            if record := growing.record(changes[name]):
                grown[name] = [record]
        return grown | self._program.write_apart({name: each for name, each in changes.items() if name not in grown})

    def _classify(self, name: str, changes: Sequence[Change], records: Sequence[Record]) -> bool:
        """Note whether a new leader needs a value, and return whether another process could take it over."""
        is_flag = _has_flag(changes)  # which may stand for something that the process has set up
        has_problem = any(record.problem for record in records)
        is_optional = is_flag or any(r.is_optional for r in records) or (has_problem and self._is_recreated(name))
        self._optional = self._optional | {name} if is_optional else self._optional - {name}
        self._unrestorable = self._unrestorable | {name} if is_flag or has_problem else self._unrestorable - {name}
        self._unsent.pop(name, None)
        return name not in self._unrestorable

    def report(self) -> dict[str, Any] | None:
        """Return the report for this group's next quorum request, if it has anything to say."""
        if self._report is None:
            return None
        fields = {name: getattr(self._report, name) for name in ("since", "changed", "is_equal")}
        # A group that replays the rounds since its checkpoint leads at once, perhaps before any other has led.
        passes_on = self._was_main_absent and not self._is_synchronous
        if self.is_main or passes_on:
            owned = self._owned()
            shared = (self._values.keys() & self._owners.keys()) - owned
            fields |= {"is_main": self.is_main, "values": self._values}
            fields["unsent"] = dict.fromkeys(self.unsent_names() if self.is_main else self.lacking, "") | self._unsent
            fields |= {"owned": sorted(owned), "shared": sorted(shared), "optional": sorted(self._optional)}
        return fields

    # Receiving -------------------------------------------------------------------------------------

    def receive(self, reports: Sequence[Report], has_peers: bool, is_synchronous: bool, only_owned: bool) -> bool:
        """Learn from a quorum, and return whether that may have changed what this process exports.

        Args:
            reports: Those of the groups that have this group's commit, including its own.
            has_peers: Whether the quorum has other members, which may be behind.
            is_synchronous: See `find_owner`.
            only_owned: Whether to ignore the values whose owner is still unknown.
        """
        self._has_peers = has_peers
        self._is_synchronous = is_synchronous
        main = next((report for report in reports if report.is_main), None)
        self._was_main_absent = main is None
        if main is None and not (self._report or self.is_main):
            main = next((replace(report, since=None) for report in reports if report.values), None)
        if main is None:
            return False
        self.lacks_trial = ()
        self._update_owners(main, [report for report in reports if not report.is_main], is_synchronous)
        owned = self._owned()
        if self.is_main:
            shared = self._owners.keys() - owned
            self._values = {name: text for name, text in self._values.items() if name not in shared}
            self._unsent = {name: "" if name in owned else x for name, x in self._unsent.items() if name not in shared}
            self._pending = (self._pending - shared) | (owned - {*self._values, *self._unsent, *self._unrestorable})
            self.lacking = ()
            return False
        self._optional = set(main.optional)
        self.lacking = [name for name in main.unsent if self._owners.get(name, Owner.MAIN) is Owner.MAIN]
        if self.is_current:  # a repeated quorum may come in the middle of the next step
            return False
        self._report_own_changes(main, owned)
        unknown = () if only_owned else [*filter(self._is_sendable, main.values.keys() - self._owners.keys())]
        values = {name: text for name, text in main.values.items() if name in owned or name in unknown}
        self._note_own_values(values, {} if only_owned else main.unsent)
        previous, self._values = self._values, values
        self.is_current = True
        return bool(previous or values)

    def add_hidden(self, names: Sequence[str]) -> None:
        """Note that a comparison of all values has found some that only the leader changes, and that no probe sees."""
        if self._was_main_absent:  # so the first group was just another follower
            return
        self.hidden.update(names)
        if names and not self.is_main:
            self.lacking = [*self.lacking, *names]

    def _update_owners(self, main: Report, followers: Sequence[Report], is_synchronous: bool) -> None:
        owners = self._owners
        owners |= dict.fromkeys(main.owned, Owner.MAIN)
        owners |= dict.fromkeys(main.shared - owners.keys(), Owner.EACH)
        comparable = [each.changed for each in followers if each.since == main.since and main.since is not None]
        for name in set(main.changed).union(*comparable) if comparable else ():
            marks = [changed.get(name) for changed in comparable]
            if owner := find_owner(owners.get(name), main.changed.get(name), marks, is_synchronous):
                owners[name] = owner
        for name, is_equal in (item for each in followers for item in each.is_equal.items()):
            owners.setdefault(name, Owner.ALL if is_equal else Owner.MAIN)

    def _report_own_changes(self, main: Report, owned: Collection[str]) -> None:
        """Name what only this follower's microbatches have changed, which the leader's value would hide.

        A difference that arises in the update is no problem, as with a list that only the main process clears.
        """
        if not (self._report and self._report.since == main.since):
            return
        only_here = self._report.changed.keys() - main.changed.keys()
        changes = self._changes_of(
            [name for name in self._changed_before_update if name in only_here and name in owned]
        )
        for name, records in self._program.write_apart(changes).items():
            is_of_process = _has_flag(changes[name]) or name in self._program.clocks.names
            if not (is_of_process or any(record.problem or record.is_optional for record in records)):
                self._warn([name], DIFFERS.format("groups"))

    def _note_own_values(self, values: Mapping[str, str], unsent: Mapping[str, str]) -> None:
        """Record which of this follower's values the received ones replace, and which ones equal the leader's."""
        changed = self._report.changed if self._report else values
        names = [name for name, text in values.items() if name in changed or text != self._values.get(name)]
        self._own_digests |= self._digests(names)
        unknown = (name for name in values if name not in self._owners)
        self._is_equal = {name: self._own_digests[name] == _digest(_from_text(values[name])) for name in unknown}
        large = self._digests([name for name, digest in unsent.items() if digest and name not in self._owners])
        self._is_equal |= {name: digest == unsent[name] for name, digest in large.items()}

    def _changes_of(self, names: Collection[str]) -> dict[str, list[Change]]:
        return self._probe.changes_of(names) if self._probe and names else {}

    def _digests(self, names: Collection[str]) -> dict[str, str]:
        return {name: _digest(records) for name, records in self._program.write_apart(self._changes_of(names)).items()}

    def _received(
        self, committed: Mapping[str, Sequence[Change]], at: Snapshot | None = None
    ) -> dict[str, list[Record]]:
        """Return the leader's records of the names that this follower hasn't changed since they arrived."""
        own = self._program.write_apart(committed, at)
        unchanged = (name for name in self._values if _digest(own[name]) == self._own_digests.get(name))
        return {name: _from_text(self._values[name]) for name in unchanged}

    def replace_own(self, changes: Sequence[Change], at: Snapshot | None) -> tuple[list[Change], list[Record]]:
        """Return the changes that a follower exports itself, and the leader's records that replace the others.

        Args:
            changes: All changes of this process.
            at: See `RecordWriter`.
        """
        if self.is_main or not self._values:
            return [*changes], []
        by_name = {name: [c for c in changes if holder_name(c.entry, c.key) == name] for name in self._values}
        received = self._received(by_name, at)
        own = [change for change in changes if holder_name(change.entry, change.key) not in received]
        return own, [record for records in received.values() for record in records]

    # Changes of the role ---------------------------------------------------------------------------

    def set_role(self, is_leader: bool, warns: bool = True) -> None:
        """Note whether this group leads. A new leader assigns the main process's values."""
        if is_leader == self.is_main:
            return
        if is_leader:
            self._adopt(warns)
        else:
            self._own_digests = self._digests(self._values)
        self.is_main = is_leader
        self._pending = self._owned() | self._values.keys() if is_leader else set()
        self._unsent = {}

    def _adopt(self, warns: bool) -> None:
        own = self._changes_of(self._values)
        received = self._received(own)
        if warns and not self._is_loaded:
            outdated = self._owned() - received.keys() if self.is_current else self._owned()
            self._warn(sorted(outdated - {*self._optional, *self.lacking}), _OUTDATED)
            self._warn(sorted(self.lacks_trial), _LACKS_TRIAL)
        self._values = {name: self._values[name] for name in received}
        self._assign(received, own)

    def _assign(self, records: Mapping[str, Sequence[Record]], own: Mapping[str, Sequence[Change]]) -> None:
        """Give some names their recorded values. A name without records gets its initial value."""
        if not records:
            return
        for name, each in records.items():
            subjects = {record.subject for record in each}
            for change in own[name]:
                was_there = change.key is MISSING or change.old is not MISSING or change.entry.kind is Kind.DICT
                if was_there and change.subject not in subjects:
                    change.undo()
        self._program.frames.write()
        failed = self._program.apply([record for each in records.values() for record in each], roots=())
        self._warn([record.name for record in failed if not record.is_optional], _OUTDATED)
        self._assigned |= records.keys()

    def on_load(self, names: Iterable[str], hidden: Iterable[str] = ()) -> None:
        """Note that this process has loaded a state, which has the main process's values and their known `names`."""
        self._owners |= dict.fromkeys(names, Owner.MAIN)
        self.hidden.update(hidden)
        self._unsent = {}
        self.lacks_trial = ()
        self._pending = set()
        self._values = {}
        self._is_equal = {}
        self._report = None
        self.is_main = False
        self._is_loaded = self.is_current = True

    def on_replayed_round(self) -> None:
        """Note that the peers have committed a round without this group, which so lacks the main process's values."""
        self.set_role(is_leader=False)
        self._report = self._probed_at = None
        self._is_loaded = self.is_current = False

    def on_restore(self, records: Iterable[Record]) -> None:
        """Note that the loaded values have been assigned, which isn't a change that the program has made.

        The values that have arrived since the load are newer, and replace them.
        """
        newer = {name: _from_text(text) for name, text in self._values.items()}
        self._assign(newer, self._changes_of(newer))
        self._own_digests = self._digests(newer)
        self._assigned |= {record.name for record in records if not record.problem}
        self._probed_at = None
        if self._probe:
            self._probe.reset()

    @contextmanager
    def kept(self) -> Iterator[None]:
        """Context manager for a new leader's repetition of setup code, which mustn't reset what it has taken over."""
        changed = self._changes_of({prefix for name in self._assigned for prefix in prefixes(name)})
        before = self._program.write_apart({name: changes for name, changes in changed.items() if changes})
        kept = [name for name in before if not (_has_flag(changed[name]) or any(r.problem for r in before[name]))]
        yield
        reset = {name: before[name] for name, digest in self._digests(kept).items() if digest != _digest(before[name])}
        self._assign(reset, self._changes_of(reset))


def _has_flag(changes: Iterable[Change]) -> bool:
    return any(type(change.value) is bool and change.entry.kind is not Kind.DICT for change in changes)


def _to_text(records: Sequence[Record]) -> str:
    """Return records as text, or an empty string if they hold a tensor that is too large, sharded or sparse."""
    tensors = [t for record in records for t in record.tensors]
    is_dense = all(type(t) is Tensor and t.layout is torch.strided for t in tensors)
    if not is_dense or sum(t.nbytes for t in tensors) > MAX_BYTES:
        return ""

    def as_json(t: Tensor) -> list[Any]:
        return [str(t.dtype), t.shape, base64.b64encode(tensor_bytes(t.resolve_conj().resolve_neg())).decode()]

    return json.dumps([record._replace(tensors=[*map(as_json, record.tensors)]) for record in records])


def _from_text(text: str) -> list[Record]:
    def as_tensor(dtype: str, shape: Sequence[int], data: str) -> Tensor:
        return tensor_from_bytes(base64.b64decode(data), dtype_named(dtype), shape)

    def as_record(fields: Sequence[Any]) -> Record:
        values = dict(zip(Record._fields, fields, strict=True))
        values["tensors"] = [as_tensor(*each) for each in values["tensors"]]
        return Record(**values)

    return [*map(as_record, json.loads(text))]


def _digest(records: Sequence[Record]) -> str:
    return " ".join(sorted(record.digest() for record in records))
