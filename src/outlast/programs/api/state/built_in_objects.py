"""The stateful objects that `outlast.run` adds to those of the script."""

from collections.abc import Callable, Sequence
from typing import Any

from torch import nn

from outlast.programs.api.state.batch_feed import BatchFeed
from outlast.programs.api.state.variables import ScriptVariables
from outlast.programs.loops.step_record import DATA
from outlast.programs.migrations.attributes import earlier_formats
from outlast.programs.state.fingerprint.dataset import digest_datasets
from outlast.programs.state.fingerprint.entries import FingerprintEntries
from outlast.programs.state.front_end import FrontEnd
from outlast.programs.state.stateful_objects import UserValues
from outlast.programs.state.structure_changes import STRUCTURE, StructureChanges
from outlast.programs.state.unapplied_gradients import UnappliedGradients


class BuiltInObjects:
    """The parts of the training state that outlast manages. The arguments are those of `outlast.run`.

    Attributes:
        user_values: `run.state`.
        unapplied: The gradients that a script accumulates across steps before it calls `optimizer.step`.
        changes: Tracks the layers and hooks that the script changes. None if the front end has a fixed loop.
        feed: The run's data, if any.
        variables: The script's variables that last for the run, if any.
        epoch_variables: Those of the current epoch, if the run has data.
        in_order: All objects. Their positions are part of their checkpoint keys.
    """

    def __init__(
        self,
        model: nn.Module,
        others: Sequence[Any],
        feed: BatchFeed | None,
        epochs: int | None,
        variables: Callable[[], Any] | None,
        allow_change: Sequence[str],
        check_data: bool,
        front_end: FrontEnd,
    ) -> None:
        may_change = not front_end.has_fixed_loop
        self.user_values = UserValues()
        self.unapplied = UnappliedGradients(may_change)
        self.feed = feed
        self.changes = StructureChanges([model, *others], STRUCTURE in allow_change) if may_change else None
        self.variables = ScriptVariables(variables) if variables else None
        self.epoch_variables = ScriptVariables(is_per_epoch=True)
        floats, attributes, omitted = earlier_formats(model, others)
        self.in_order: list[Any] = [self.user_values, self.unapplied, floats]
        settings = dict[str, Any]()
        if may_change:
            self.in_order += [attributes, self.changes, omitted]
        if self.variables:
            self.in_order.append(self.variables)
            settings["variables"] = self.variables.values()
        if feed:
            self.in_order += [feed, feed.source, self.epoch_variables]
            settings |= {"epochs": epochs, "batch_size": feed.batch_size, "batches per epoch": feed.source.length}
        if settings:
            dataset = digest_datasets([feed.data]) if feed and check_data else None
            hashed = {DATA: feed.source.read(0, 0, {})} if feed and feed.source.is_indexed and check_data else {}
            self.in_order.append(FingerprintEntries(hashed, settings, dataset))
