"""The lists in which a program collects the results of an evaluation's batches."""

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from functools import cached_property

from outlast.programs.effects.lists import is_plain_list, standing_in
from outlast.programs.effects.record import EffectRecord, Write
from outlast.programs.effects.watch import Reference, Watch
from outlast.programs.state.tracking.ownership import summarize
from outlast.programs.state.tracking.snapshot import Entry


class ResultLists:
    """Records and replays appends to the lists of a watch. The path of such an effect is only the list's name."""

    def __init__(self, watch: Watch) -> None:
        self._watch = watch
        self._references: dict[int, list[Reference]] = {}

    @cached_property
    def by_name(self) -> dict[str, Entry]:
        """The program's lists and deques."""
        return {entry.name: entry for entry in self._watch.entries if is_plain_list(entry)}

    @contextmanager
    def recording(self, names: Collection[str], record: EffectRecord) -> Iterator[None]:
        """Context manager in which some lists can't be read. It records a `Write` for each, even without items."""
        lists = [self.by_name[name] for name in sorted(names) if name in self.by_name]
        if unknown := [entry.value for entry in lists if id(entry.value) not in self._references]:
            self._references |= self._watch.references_to(unknown)
        with standing_in(self._watch, lists, self._references, has_items=False) as stand_ins:
            yield
        for entry, stand_in in stand_ins.items():
            write = Write((entry.name,), "append", stand_in.appended())
            record.add(f"what a batch appends to {summarize([entry.name])}", write)

    def apply(self, write: Write) -> None:
        """Append to the list that has a name now, which a callback may have replaced since the watch began."""
        entry = self.by_name[write.path[0]]
        assert entry.parent
        write.apply({entry.name: self._watch.present((entry.parent, entry.key))})
