"""Decides which of the values that can't be stored are *lost*: training has changed them, and reads them again.

Python doesn't show when an attribute is read. So a value that can't be stored counts as lost unless it is one of these:

- It belongs to the process, as a file does, or a library makes it on demand. `Record.is_optional` says so.
- It is in a variable that the script assigns before it reads it again, or it only passes on the run's steps.
- Code that a restarted process repeats on its way back has made it.
- Each step replaces it, or it is the only value that its place has ever had, as that of a cache is.

The last kind is only *expected* to come back, so a resumed run doesn't finish unless it has. See `LostValues.missing`.
"""

import gc
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

from outlast.programs.state.tracking.objects import MISSING, Kind, is_native_or_process
from outlast.programs.state.tracking.ownership import summarize
from outlast.programs.state.tracking.program import TrackedProgram
from outlast.programs.state.tracking.records import ITERATOR, SECRET, Record
from outlast.programs.state.tracking.snapshot import Change, Entry, Snapshot, is_exhausted, is_own_iterator, member
from outlast.programs.state.tracking.trainer_objects import is_evaluation_setup
from outlast.utils.messages.formatting import join_some
from outlast.utils.references import reference_to

_NATIVE_STATE = "keeps state in native code or in other processes"
_LATE_MODULE = "is in a module that was imported during training"
_MAX_DESCRIBED = 3
_MAX_WRAPPERS = 4


@dataclass
class _Slot:
    """A variable, an attribute or an item that has held a value which can't be stored.

    Attributes:
        owner: The object that has it.
        key: Its key in that object.
        value: Returns the value that it had when it was last read.
        digest: A hash of that value's storable parts when it was first examined.
        is_optional: See `Record`.
        num_values: How many values it has been seen to have, including one from before training.
        is_renewed: Whether each step has given it a new value, or None until a step has been observed.
        remade_at_depth: The depth of the loop before which repeated code has made its value, if any has.
    """

    owner: Entry
    key: Any
    value: Callable[[], Any]
    digest: str | None = None
    is_optional: bool = False
    num_values: int = 0
    is_renewed: bool | None = None
    remade_at_depth: int | None = None

    @classmethod
    def of(cls, change: Change) -> "_Slot":
        """Return the place that a change has assigned to, before that change."""
        return cls(change.entry, change.key, lambda: None, num_values=int(_had_value(change)))

    def update(self, value: Any) -> bool:
        """Note the present value, and return whether it is another than before."""
        if value is self.value():
            return False
        self.value = reference_to(value)
        self.digest = self.remade_at_depth = None
        self.num_values += 1
        return True


class LostValues:
    """Finds the lost values of a program.

    Args:
        program: The program.

    Attributes:
        problems: The name of each lost value -> a clause that says why, as of the last examination.
        expected: The name of each value that a restarted process is expected to make again -> a hash of its storable
            parts, or "" if each step gives it others.
        missing: Those of an earlier process that this one hasn't made, as of the last examination.
        altered: The names of those that it has made with other parts, so that they weren't caches.
    """

    def __init__(self, program: TrackedProgram) -> None:
        self._program = program
        self.problems = dict[str, str]()
        self.expected = dict[str, str]()
        self.missing = dict[str, str]()
        self.altered = list[str]()
        self._slots = dict[str, _Slot]()
        self._late_modules = list[Snapshot]()
        self._out_of_sight = dict[str, str]()
        self._next_moment: Literal["top", "entry"] | None = None
        """Where the next moment is recorded, while the script is in code that a restarted process would repeat."""

    def add(self, name: str, problem: str) -> None:
        """Count a value as lost from now on, although no examination shows it."""
        self.problems[name] = self._out_of_sight[name] = problem

    def on_commit(self) -> None:
        """Note that a step has ended."""
        watched = [slot for slot in self._slots.values() if not slot.is_optional and slot.is_renewed is not False]
        for slot, value in self._read(watched):
            slot.is_renewed = slot.update(value) or is_exhausted(value)

    def before_repeated_code(self) -> None:
        """Note that an outer loop begins a pass. A restarted process repeats the code from here to the next loop."""
        self._next_moment = "top"
        for slot, value in self._read(self._slots.values()):
            slot.update(value)

    def on_moment(self, changes: Sequence[Change], records: Sequence[Record]) -> None:
        """Follow the unstorable values among some changes. Repeated code may first replace one in a later pass."""
        if not self._next_moment:
            return
        for change, record in zip(changes, records, strict=True):
            if _needs_slot(change, record) and record.name not in self._slots:
                slot = self._slots[record.name] = _Slot.of(change)
                if self._next_moment == "top":
                    slot.update(change.value)
        self._next_moment = "entry"

    def after_repeated_code(self, depth: int, is_first_pass: bool) -> None:
        """Note that the next loop is entered, which has a given depth."""
        self._next_moment = None
        if is_first_pass:  # no examination has found the slots yet
            assigned = [change for change in self._program.changes() if change.action == "set"]
            for change, record in zip(assigned, self._program.write(assigned), strict=True):
                if _needs_slot(change, record):
                    self._slots.setdefault(record.name, _Slot.of(change))
        for slot, value in self._read(self._slots.values()):
            if slot.update(value):
                slot.remade_at_depth = depth
            elif slot.remade_at_depth == depth:
                slot.remade_at_depth = None

    def examine(
        self, changes: Sequence[Change], records: Sequence[Record], recreated: Collection[str], is_first_step: bool
    ) -> list[Record]:
        """Update the attributes, and return the records, in which the variables that need no restoring are optional.

        Args:
            changes: All changes since the loop began.
            records: Their records.
            recreated: The names that a trainer's start hooks assign, which every restarted process runs again.
            is_first_step: Whether this process has made at most one step.
        """
        program = self._program
        self.problems = self._out_of_sight | self._changes_in_late_modules()
        self.expected = {}
        for record in records:
            digest = self.missing.pop(record.name, "")
            if digest and digest != record.digest():
                self.altered.append(record.name)
        earlier_slots, self._slots = self._slots, {}
        marked = list[Record]()
        for change, record in zip(changes, records, strict=True):
            if simulator := self._native_owner(change):
                self.problems[simulator.name] = _NATIVE_STATE
            is_recreated = record.name in recreated and record.problem != ITERATOR
            if not record.problem or is_recreated or program.has_state_dict(change):
                marked.append(record)
            elif is_evaluation_setup(change):
                marked.append(Record.unstored(change, record.problem)._replace(is_optional=True))
            elif program.is_dead(change) or (record.problem == ITERATOR and _wraps_loop(change)):
                marked.append(record._replace(is_optional=True))
            elif _needs_slot(change, record):
                slot = earlier_slots.get(record.name) or _Slot.of(change)
                self._slots[record.name] = slot
                marked.append(self._examine_slot(slot, change, record, is_first_step))
            else:
                if not record.is_optional:
                    self.problems[record.name] = record.problem
                marked.append(record)
        return marked

    def _examine_slot(self, slot: _Slot, change: Change, record: Record, is_first_step: bool) -> Record:
        slot.update(change.value)
        slot.is_optional = record.is_optional
        slot.digest = slot.digest or record.digest()
        if slot.remade_at_depth is not None and record.problem != ITERATOR:  # a resume then restores its storable parts
            return record._replace(is_optional=record.is_optional or change.is_new_variable)
        is_edited = slot.digest != record.digest()
        has_position = self._program.is_in_pass(change.value)
        if is_edited or has_position or not (record.is_optional or _may_come_back(slot, change, record, is_first_step)):
            self.problems[record.name] = record.problem
        elif change.is_new_variable:  # Python raises an exception if the script reads it before it is made
            return record._replace(is_optional=True)
        elif not record.is_optional:
            self.expected[record.name] = "" if slot.is_renewed or is_first_step else slot.digest
        return record

    def _native_owner(self, change: Change) -> Entry | None:
        """Return the library's object whose numbers have changed, if it has parts that can't be read: a simulator."""
        if change.entry.kind not in (Kind.ARRAY, Kind.GENERATOR):
            return None
        owner = self._program.library_owner(change)
        if not owner or self._program.has_state_dict(change):
            return None
        parts = (part for each in owner.contents.values() for part in (each[:1] if type(each) is list else [each]))
        return owner if any(map(is_native_or_process, parts)) else None

    def _changes_in_late_modules(self) -> dict[str, str]:
        """Return the problems of the program's own modules that a restart lacks when it restores the values."""
        program = self._program
        changes = Snapshot.changes_of(self._late_modules) if self._late_modules else []
        new_modules = {f"module {name}": variables for name, variables in program.frames.new_modules().items()}
        if new_modules:
            self._late_modules.append(Snapshot(new_modules, program.scope, skipped=program.initial.entries))
        return {change.name: _LATE_MODULE for change in changes if program.is_tracked(change.name)}

    def _read(self, slots: Collection[_Slot]) -> list[tuple[_Slot, Any]]:
        """Return some slots with their present values."""
        if not slots:
            return []
        program = self._program
        program.read_frames()
        owners = {id(slot.owner): slot.owner for slot in slots}
        views = {key: program.initial.view(owner.value, kind=owner.kind) for key, owner in owners.items()}
        return [(slot, member(views[id(slot.owner)], slot.key)) for slot in slots]


def describe_problems(problems: Mapping[str, str]) -> str:
    """Return a clause about some lost values, or "" if there are none."""
    names_by_problem = dict[str, list[str]]()
    for name, problem in problems.items():
        names_by_problem.setdefault(problem, []).append(name)
    if not problems:
        return ""
    clauses = [f"{summarize(names)} ({problem})" for problem, names in names_by_problem.items()]
    return f"training changes what can't be stored: {join_some(clauses, _MAX_DESCRIBED)}"


def _may_come_back(slot: _Slot, change: Change, record: Record, is_first_step: bool) -> bool:
    """Return whether a restarted process may make a value again without the help of the checkpoint."""
    # The script may read this variable before it assigns it, and would then continue from its initial value.
    if change.entry.kind is Kind.VARIABLES and _had_value(change) and record.problem != ITERATOR:
        return False
    if slot.is_renewed or is_first_step:
        return True
    # An iterator that lasts longer than a step has a position.
    return slot.num_values == 1 and record.problem != ITERATOR


def _wraps_loop(change: Change) -> bool:
    """Return whether an iterator passes on the run's steps, so that its position is the run's."""
    parts = [change.entry.value if change.value is MISSING else change.value]
    for _ in range(_MAX_WRAPPERS):
        iterators = [part for part in parts if isinstance(part, Iterator)]
        # The tracker runs while the script waits for its next step, and so inside any generator that delivers that.
        if any(is_own_iterator(each) or getattr(each, "gi_running", False) for each in iterators):
            return True
        held = gc.get_referents(*iterators)
        parts = [part for each in held for part in (each if type(each) is tuple else [each])]
    return False


def _had_value(change: Change) -> bool:
    return change.old is not None and change.old is not MISSING


def _needs_slot(change: Change, record: Record) -> bool:
    """Return whether a change assigns a value that can't be stored, and whose history shows if it is lost."""
    if record.is_optional and record.problem in (ITERATOR, SECRET):
        return False
    return change.action == "set" and bool(record.problem)
