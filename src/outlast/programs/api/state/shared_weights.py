"""Evaluation with the weights that semi-synchronous groups share, and warnings of what they don't share."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, cast

import torch
import xxhash
from torch import Tensor
from torch.optim.optimizer import register_optimizer_step_post_hook

from outlast.core.engine.interfaces import SyncStrategy
from outlast.core.gradients.numerics.tensor_hash import tensor_bytes
from outlast.core.parallel import Ranks
from outlast.core.parallel.shards import local
from outlast.programs.api.state.loop_state import CustomLoopState
from outlast.programs.state.stateful_objects import UserValues, display_name
from outlast.programs.state.tracking.ownership import differing_names
from outlast.programs.state.unapplied_gradients import parameter_ids

if TYPE_CHECKING:
    from outlast.core.semisync.step_clock import StepClock
    from outlast.core.semisync.strategy import SemiSync

_HASHED_NUMEL = 256


class SharedWeights:
    """Gives a program's evaluations the outer weights. It does nothing in synchronous training."""

    def __init__(
        self,
        sync: SyncStrategy,
        ranks: Ranks,
        state: CustomLoopState,
        log_once: Callable[[str], None],
        reject: Callable[[str], None],
    ) -> None:
        self._ranks = ranks
        self._state = state
        self._log_once = log_once
        self._reject = reject
        self._sync = None if sync.is_synchronous else cast("SemiSync", sync)
        self._evaluated_at = (-1, -1)
        self._is_skipped: Callable[[], bool] = lambda: False
        self._stepped = set[int]()
        """The ids of the parameters whose optimizer has stepped in a round's last step."""
        self._sample: Tensor | None = None
        """Some elements of each parameter, as the optimizers have left them in that step."""

    @contextmanager
    def watching_optimizers(self) -> Iterator[None]:
        """Context manager for a run, in which optimizer steps are observed."""
        if not self._sync:
            yield
            return
        with register_optimizer_step_post_hook(lambda optimizer, *_: self._note_update([optimizer])):
            yield

    def begin_step(self, is_skipped: Callable[[], bool]) -> None:
        """Note that a step begins. `is_skipped` returns whether it has turned out to have no update."""
        self._stepped = set()
        self._is_skipped = is_skipped
        self._note_update([])

    def _note_update(self, optimizers: Sequence[torch.optim.Optimizer]) -> None:
        if self._sync and self._sync.is_at_end_of_round:
            self._stepped |= parameter_ids(optimizers)  # of a wrapper, only the inner optimizer steps
            self._sample = self._sync.outer.sample_inner_weights()

    def begin_later_phase(self) -> None:
        """Note that the script begins another loop over the open step's microbatches."""
        if self._sync and self._sync.pending_update:
            self._reject(
                "a loop over the microbatches follows an evaluation in a round's last step, and the round overwrites "
                "its update: evaluate at the end of the step"
            )

    def expect_evaluation(self) -> None:
        """Count the last step only after the last round, so that an evaluation in it sees the final weights."""
        if self._sync and self._sync.clock:
            self._sync.clock.defers_last = True

    def end_round(self) -> bool:
        """Exchange the round now if the open step is its last and has made its update. Return whether that is so.

        All ranks must call this together.
        """
        sync = self._sync
        ranks = self._ranks
        if not (sync and sync.is_at_end_of_round):
            return False
        if sync.pending_update:
            return True
        optimized = parameter_ids(self._state.objects.optimizers)
        if ranks.any(not (self._is_skipped() or (optimized and optimized <= self._stepped))):
            return False
        if ranks.any(self._sample is None or not self._sample.equal(sync.outer.sample_inner_weights())):
            self._log_once(
                "notice: the weights were changed after the optimizer's step, perhaps only for an evaluation, so an "
                "evaluation in a round's last step sees the previous round"
            )
            return False
        with torch.inference_mode(False):  # the commit changes the mean in place
            sync.exchange_early()
        return True

    @contextmanager
    def swapped_in(self, evaluates: bool = True) -> Iterator[None]:
        """Context manager in which the model has the outer weights. After the last round, it keeps its own.

        In a round's last step, the groups first exchange that round. All ranks must enter it together.
        """
        sync = self._sync
        if not (sync and sync.clock) or sync.work.done:
            yield
            return
        self.end_round()
        if evaluates:
            self.expect_evaluation()
            self._note_evaluation(sync.round + (sync.pending_update is not None), sync.clock)
        with sync.use_shared_weights():
            yield
            inner = sync.outer.inner_weights
            parameters = sync.outer.method_state
            for name, shared in sync.outer.weights_after(sync.pending_update):
                if name in parameters and not inner[name].equal(shared.to(inner[name])):
                    self._warn(
                        f"an evaluation changed {name}, which semi-synchronous training undoes: change it in a step"
                    )
                    break

    def _note_evaluation(self, num_rounds: int, clock: "StepClock") -> None:
        self._log_once("notice: evaluations use the last synchronized weights, not this group's own")
        (last_rounds, last_step), self._evaluated_at = self._evaluated_at, (num_rounds, clock.step)
        if last_rounds == num_rounds and last_step < clock.step < clock.total - 1:
            self._warn(
                "two evaluations in one round see the same synchronized weights, which early stopping and "
                "ReduceLROnPlateau take for a plateau: evaluate less often, or lower fault_tolerance.sync_steps"
            )

    @property
    def summary(self) -> dict[str, Any] | None:
        """A hash of each of the user's objects that isn't meant to be local, as an inner optimizer is."""
        if not (self._sync and self._sync.clock):
            return None
        captured = self._state._captured
        objects = self._state.objects
        hashes = dict[str, str]()
        for key, plain in objects.compared(captured.plain).items():
            o = objects.named[key]
            prefix = f"{key}."
            is_internal = type(o).__module__.startswith("outlast.") and not isinstance(o, UserValues)
            is_synchronized = any(name.startswith(prefix) for name in self._sync.outer.weights)
            if not (is_internal or is_synchronized or isinstance(o, torch.optim.Optimizer | torch.GradScaler)):
                h = xxhash.xxh3_64(repr(plain).encode())
                for t in (t for name, t in captured.shared.items() if name.startswith(prefix)):
                    h.update(tensor_bytes(local(t.detach()).flatten()[:_HASHED_NUMEL]))
                hashes[key] = h.hexdigest()
        return {"at": [self._sync.clock.step, self._ranks.size], "hashes": hashes}

    def compare(self, summaries: Sequence[Mapping[str, Any]]) -> None:
        """Name the objects that differ between groups whose loops are at the same step."""
        for at in dict.fromkeys(tuple(each["at"]) for each in summaries):
            for key in differing_names([each["hashes"] for each in summaries if tuple(each["at"]) == at]):
                self._warn(
                    f"{display_name(key)} differs between groups, because semi-synchronous groups each have their "
                    "own weights and losses: base decisions on run.evaluation or the trainer's evaluation, and "
                    "take averaged weights from the leader"
                )

    def _warn(self, text: str) -> None:
        self._log_once(f"warning: {text}")
