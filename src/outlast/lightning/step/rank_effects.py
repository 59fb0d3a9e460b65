"""Which of a batch's side effects reach Lightning's loop, depending on its rank.

The loop sees all of rank 0's. The other ranks contribute what DDP would synchronize: their updates of torchmetrics
objects, and the values that they log with `sync_dist=True`.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from itertools import chain
from typing import Any, NamedTuple

from lightning_utilities.core.apply_func import apply_to_collection
from torch import Tensor

from outlast.lightning.ranks.rank_attributes import RankAttributes
from outlast.lightning.ranks.rank_hooks import RankHooks
from outlast.lightning.ranks.synced_effects import SyncedEffects, synced_calls
from outlast.lightning.step.batch_effects import MAX_BYTES, STEP_OUTPUT
from outlast.lightning.step.context import StepState
from outlast.lightning.step.out_of_turn import Recordings, loss_repr
from outlast.programs.effects.record import Effect, EffectRecord, Output, Write, decode_effects, describe, outputs_in

_COLLECTIVE = "collective"
_NOTICE = "notice"
_HOOK_OUTPUT = "outputs for on_train_batch_end"
_UNSYNCED = "training_step assigns {}; afterwards all devices see device 0's value"


class RankLoop(NamedTuple):
    """The objects that follow the other ranks' hooks and attributes in the rank loop."""

    hooks: RankHooks
    attributes: RankAttributes


class RankEffects:
    """Selects, sends and merges the side effects of the ranks' batches."""

    def __init__(self, state: StepState, rank_loop: RankLoop | None) -> None:
        self._state = state
        self._context = state.context
        self._rank_loop = rank_loop
        self._strategy = state.context.trainer.strategy
        if rank_loop:
            self._strategy.has_batch_collective = False

    def side_values(self, rank: int, loss: Tensor | None, recordings: Recordings) -> dict[str, Any]:
        """Return what the other groups need to know of a microbatch."""
        for recording in recordings.values():
            if self._rank_loop and recording.reduced_values:
                recording.add_obstacle("a metric's value over all ranks")
        values: dict[str, Any]
        if rank:
            values = self._selected_values(recordings)
        else:
            values = {"loss": loss_repr(loss), **{name: each.side_values() for name, each in recordings.items()}}
        if self._rank_loop and self._strategy.has_batch_collective:
            self._strategy.has_batch_collective = False
            values[_COLLECTIVE] = True
        return values

    def _selected_values(self, recordings: Recordings) -> dict[str, Any]:
        record = EffectRecord(MAX_BYTES)
        for effect in self.select(recordings):
            record.add("all that a batch logs and assigns", effect)
        if record.obstacle:
            return {"obstacle": recordings["forward"].obstacle or record.obstacle}
        return {"synced": record.encode()}

    def receive(self, i: int, rank: int) -> list[Effect] | None:
        """Return the selected effects of a shared batch of a rank after the first, or None if they couldn't be sent."""
        recorded = self._state.recorded(i, rank)
        if "synced" in recorded:
            return decode_effects(recorded["synced"])
        self._context.notify(f"{recorded['obstacle']} can't be sent to other groups, so every group runs training_step")
        return None

    def select(self, recordings: Recordings) -> list[Effect]:
        """Return what DDP would synchronize of a batch's effects, and what hooks or warnings need of the rest."""
        selected: list[Effect] = [*synced_calls(recordings.values())]
        for recording in recordings.values():
            if not self._rank_loop:
                names = [describe(write.path) for write in recording.assignments() if _holds_data(write.value)]
                selected += [Output(_NOTICE, _UNSYNCED.format(name)) for name in names]
                continue
            selected += recording.assignments()
            for effect in recording.effects():
                match effect:
                    case Write(path, "append"):
                        selected.append(Write(path, "append", []))  # only its name is needed
                    case Output(name, (Tensor() as loss, extra)) if name == STEP_OUTPUT:
                        if self._context.has_batch_hooks:
                            selected.append(Output(_HOOK_OUTPUT, {"loss": loss, **extra}))
                    case _:
                        pass
        return selected

    @contextmanager
    def merging(self, others: Sequence[Sequence[Effect]]) -> Iterator[None]:
        """Context manager for rank 0's batch, which adds the selected effects of each other rank."""
        context = self._context
        for effect in chain(*others):
            if isinstance(effect, Output) and effect.name == _NOTICE:
                context.notify(f"warning: {effect.value}")
        with SyncedEffects(context.trainer.fit_loop.epoch_loop._results, context.watcher.roots, others).merging():
            with self._strategy.computing(context.sharing.has_collectives) if self._rank_loop else nullcontext():
                yield
        if self._rank_loop:
            writes = [[effect for effect in effects if isinstance(effect, Write)] for effects in others]
            self._rank_loop.attributes.after_batch(writes[0])
            for batch, effects, of_rank in zip(self._rank_loop.hooks.batches.values(), others, writes, strict=True):
                batch.step_assignments = [write for write in of_rank if write.action != "append"]
                batch.output = outputs_in(effects).get(_HOOK_OUTPUT, {})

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
