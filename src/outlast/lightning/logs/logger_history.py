"""The warning about a logger that keeps a history in memory.

Such a history can't be restored. Only the leader calls its loggers, so a group that replaces a lost leader has none,
and calling the loggers of all groups would repeat whatever else they do, such as uploads.
"""

import dataclasses
from collections import Counter
from functools import cache
from typing import Any

from outlast.lightning.internals import import_for
from outlast.programs.effects.watch import watch_objects
from outlast.programs.state.tracking.objects import Kind, is_table
from outlast.programs.state.tracking.snapshot import Entry
from outlast.programs.state.tracking.tracker import PER_STEP, StateTracker

_PACKAGES = ("lightning", "pytorch_lightning", "lightning_fabric")
_WARNING = (
    "warning: a logger keeps {} in memory, so a restart or a new leader loses the earlier entries. To keep all of "
    "them, collect trainer.callback_metrics in a Callback, or write them to a file"
)


class LoggerHistories:
    """Names the collections in custom loggers that keep growing.

    Args:
        trainer: Lightning's trainer, before its first step.
        tracker: The run's tracker. It saves a collection that the module, a callback or a variable refers to as well.
    """

    def __init__(self, trainer: Any, tracker: StateTracker) -> None:
        self._trainer = trainer
        self._tracker = tracker
        self._loggers = {type(each).__name__: each for each in trainer.loggers if not _is_lightnings(type(each))}
        self._lengths = dict[str, int]()
        self._times_grown = Counter[str]()
        self._epoch = trainer.current_epoch
        self._num_epochs = 0

    def after_commit(self) -> None:
        """Examine the loggers if this process's number of steps or epochs has just reached a power of two."""
        if not self._loggers:
            return
        is_new_epoch = self._trainer.current_epoch != self._epoch
        self._epoch = self._trainer.current_epoch
        self._num_epochs += is_new_epoch
        if self._tracker.num_commits.bit_count() == 1 or (is_new_epoch and self._num_epochs.bit_count() == 1):
            self.examine()

    def examine(self) -> None:
        """Warn of each collection that has grown for the second time. The first may be the logger's setup."""
        program = self._tracker.program
        lightning = import_for(self._trainer)
        scope = dataclasses.replace(
            program.scope,
            inspected=set(map(id, self._loggers.values())),
            opaque_types=(lightning.Trainer,),
            filters={lightning.loggers.Logger: lambda logger, name: name not in _inherited_attributes(type(logger))},
            follows_code=False,
        )
        for entry in watch_objects(self._loggers, scope, PER_STEP, outside=program.initial).entries:
            length = self._length(entry)
            self._times_grown[entry.name] += length > self._lengths.get(entry.name, 0)
            self._lengths[entry.name] = length
        growing = [name for name, count in self._times_grown.items() if count >= 2 and program.is_tracked(name)]
        self._tracker.report(growing, _WARNING)

    def _length(self, entry: Entry) -> int:
        """Return a collection's length, or 0 for another object. One item for each metric isn't a history."""
        if entry.kind is Kind.DICT:
            connector = self._trainer._logger_connector
            return len(entry.value.keys() - {"epoch", *connector._logged_metrics, *connector._callback_metrics})
        has_rows = (
            entry.kind is Kind.SEQUENCE or is_table(entry.value) or (entry.kind is Kind.ARRAY and entry.value.ndim)
        )
        return len(entry.value) if has_rows else 0


def _is_lightnings(kind: type) -> bool:
    return kind.__module__.partition(".")[0] in _PACKAGES


@cache
def _inherited_attributes(kind: type) -> set[str]:
    """Return the names that the constructors of Lightning's loggers use, among the bases of a class.

    Only what a subclass adds can be the user's history.
    """
    constructors = (vars(base).get("__init__") for base in kind.__mro__ if _is_lightnings(base))
    return {name for constructor in constructors if constructor for name in constructor.__code__.co_names}
