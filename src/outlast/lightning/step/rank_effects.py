"""Which of a batch's side effects reach Lightning's loop, depending on its rank.

The loop sees all of rank 0's. The other ranks contribute what DDP would synchronize: their updates of torchmetrics
objects, and the values that they log with `sync_dist=True`.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from typing import Any, NamedTuple

from lightning_utilities.core.apply_func import apply_to_collection
from torch import Tensor

from outlast.lightning.attributes import describe
from outlast.lightning.batch_effects import Event, encode_to_send
from outlast.lightning.rank_attributes import RankAttributes
from outlast.lightning.rank_hooks import RankHooks
from outlast.lightning.step.context import StepState
from outlast.lightning.step.out_of_turn import Recordings, loss_repr
from outlast.lightning.synced_effects import SyncedEffects, synced_events
from outlast.state.value_encoding import decode

_COLLECTIVE = "collective"
_UNSYNCED = "training_step assigns {}; afterwards all devices see device 0's value"


class RankLoop(NamedTuple):
    """The objects that follow the other ranks' hooks and attributes in the rank loop."""

    hooks: RankHooks
    attributes: RankAttributes


class RankEffects:
    """Selects, sends and merges the side effects of the ranks' batches."""

    def __init__(self, state: StepState, rank_loop: RankLoop | None) -> None:
        self._state, self._context, self._rank_loop = state, state.context, rank_loop
        self._strategy = state.context.trainer.strategy
        if rank_loop:
            self._strategy.has_batch_collective = False

    def side_values(self, rank: int, loss: Tensor | None, recordings: Recordings) -> dict[str, Any]:
        """Return what the other groups need to know of a microbatch."""
        for recording in recordings.values():
            if self._rank_loop and recording.reduced_values:
                recording.add_obstacle("a metric's value over all ranks")
        values: dict[str, Any]
        if not rank:
            values = {"loss": loss_repr(loss), **{name: each.side_values() for name, each in recordings.items()}}
        elif encoded := encode_to_send(self.select(recordings)):
            values = {"synced": tuple(encoded)}
        else:
            values = {"obstacle": recordings["forward"].obstacle or "all that a batch logs and assigns"}
        if self._rank_loop and self._strategy.has_batch_collective:
            self._strategy.has_batch_collective = False
            values[_COLLECTIVE] = True
        return values

    def receive(self, i: int, rank: int) -> list[Event] | None:
        """Return the selected effects of a shared batch of a rank after the first, or None if they couldn't be sent."""
        recorded = self._state.recorded(i, rank)
        if "synced" in recorded:
            return decode(recorded["synced"])
        self._context.notify(f"{recorded['obstacle']} can't be sent to other groups, so every group runs training_step")
        return None

    def select(self, recordings: Recordings) -> list[Event]:
        """Return what DDP would synchronize of a batch's effects, and what hooks or warnings need of the rest."""
        events = synced_events(recordings.values())
        for recording in recordings.values():
            if not self._rank_loop:
                names = [describe(path) for path, _, value in recording.assignments() if _holds_data(value)]
                events += [("notice", _UNSYNCED.format(name)) for name in names]
                continue
            events += [("assign", each) for each in recording.assignments()]
            for event in recording.events():
                match event:
                    case (path, "append", _):
                        events.append(("append", path))
                    case ("result", (Tensor() as loss, extra)) if self._context.has_batch_hooks:
                        events.append(("output", {"loss": loss, **extra}))
                    case _:
                        pass
        return events

    @contextmanager
    def merging(self, others: Sequence[Sequence[Event]]) -> Iterator[None]:
        """Context manager for rank 0's batch, which adds the selected effects of each other rank."""
        context = self._context
        for notice in (event[1] for events in others for event in events if event[0] == "notice"):
            context.notify(f"warning: {notice}")
        with SyncedEffects(context.trainer.fit_loop.epoch_loop._results, context.attributes.roots, others).merging():
            with self._strategy.computing(context.sharing.has_collectives) if self._rank_loop else nullcontext():
                yield
        if self._rank_loop:
            self._rank_loop.attributes.after_batch(others[0])
            for batch, events in zip(self._rank_loop.hooks.batches.values(), others, strict=True):
                batch.step_assignments = [event[1] for event in events if event[0] == "assign"]
                batch.output = next((event[1] for event in events if event[0] == "output"), {})

    def note_collectives(self) -> None:
        """Record in the training state if a batch of the finished step has called a collective, in any group."""
        is_reported = any(_COLLECTIVE in values for values in self._state.step.values)
        if is_reported or (self._rank_loop and self._strategy.has_batch_collective):
            self._context.sharing.has_collectives = True


def _holds_data(value: Any) -> bool:
    """Return whether a value contains a tensor with several elements, as a hidden state or a queue does."""
    sizes: list[int] = []
    apply_to_collection(value, Tensor, lambda t: sizes.append(t.numel()))
    return max(sizes, default=0) > 1
