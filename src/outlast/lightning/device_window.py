"""One optimizer step on several devices, as DDP makes it. Uses private names of Lightning.

With D devices, the run's step has D microbatches for each batch of Lightning's loop. The loop sees device 0's batches
and side effects. The other devices contribute what DDP would synchronize: their gradients, their updates of
torchmetrics objects, and the values that they log with `sync_dist=True`.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

from lightning_utilities.core.apply_func import apply_to_collection
from torch import Tensor

from outlast.api.step import Microbatch, Step
from outlast.errors import UserError
from outlast.lightning.accumulation_window import Gradients, Span, WindowContext, add_gradients
from outlast.lightning.attributes import describe
from outlast.lightning.batch_effects import Event, Recording, encode_to_send
from outlast.lightning.hooks import reseed
from outlast.lightning.multiplied_batches import device_multiplier
from outlast.lightning.rank_strategy import num_loop_ranks
from outlast.lightning.replicated_window import ReplicatedWindow
from outlast.lightning.synced_effects import SyncedEffects, synced_events
from outlast.lightning.weight_changes import StagedWeights
from outlast.state.value_encoding import decode
from outlast.utils.patching import replaced


class DeviceWindow(ReplicatedWindow):
    """Computes the batches of one optimizer step for all devices of a DDP job."""

    def __init__(self, context: WindowContext, step: Step, span: Span, staging: StagedWeights) -> None:
        trainer, has_shares = context.trainer, not (context.run.is_exact or span.leased)
        self._strategy, self._num_devices = trainer.strategy, num_loop_ranks(trainer)
        self._turn_size = trainer.accumulate_grad_batches // device_multiplier(trainer) if has_shares else 1
        """The devices take turns, with this many consecutive microbatches each."""
        super().__init__(context, step, span, staging)
        self._other_gradients: Gradients = []
        self._has_computed_others = False

    def compute(self, closure: Any, run: Callable[[], Any], index: int, batch: Any, is_edited: bool) -> Any:
        """Process one batch of each device in place of Lightning's closure, and return device 0's result."""
        if is_edited:
            self._check_edit()
        # These stay in place, because an optimizer may call the closure again.
        closure._step_fn = partial(self._forward_all, index - self.span.indices.start, closure._step_fn)
        closure._backward_fn = closure._backward_fn and partial(self._backward_all, closure._backward_fn)
        return super().compute(closure, run, index, batch, is_edited)

    def _check_edit(self) -> None:
        raise UserError(
            "on_train_batch_start changes the batch, but with several devices it sees only the first device's: change "
            "the batch in on_after_batch_transfer or training_step, or start a new run with --data-parallel"
        )

    # Batches that the groups share -------------------------------------------------------------------

    def _locate(self, slot: int) -> tuple[int, int]:
        """Return the batch and the device of one of the step's microbatches."""
        turn, offset = divmod(slot, self._turn_size)
        return turn // self._num_devices * self._turn_size + offset, turn % self._num_devices

    def _recorded(self, i: int, device: int = 0) -> Mapping[str, Any]:
        turn = i // self._turn_size * self._num_devices + device
        return self._step.values[turn * self._turn_size + i % self._turn_size]

    def _has_microbatch(self, i: int, device: int) -> bool:
        return i < self._available

    def _serve_shared(self, microbatch: Microbatch) -> None:
        i, device = self._locate(microbatch.number % self._context.run.microbatches)
        if not self._has_microbatch(i, device):
            microbatch.count(0.0, 0)
            return
        with self._strategy.as_device(device):
            self._serve(microbatch, record=True, position=i)

    def _compute_shared(self, i: int, closure: Any, run: Callable[[], Any]) -> Any:
        result = super()._compute_shared(i, closure, run)
        if closure._backward_fn and not self._step.skipped:
            self._after_backward(result.loss)
        return result

    def _replay(self, i: int, recorded: Mapping[str, Any], closure: Any, run: Callable[[], Any]) -> Any:
        others = self._other_effects(i)
        with replaced(self, "_has_computed_others", True), self._merging(others), self._without_after_backward():
            return super()._replay(i, recorded, closure, run)

    def _other_effects(self, i: int) -> list[list[Event]]:
        """Return the `_synced_effects` of batch `i` on each device after the first."""
        others = list[list[Event]]()
        for device in range(1, self._num_devices):
            recorded = self._recorded(i, device)
            if "synced" in recorded:
                others.append(decode(recorded["synced"]))
                continue
            self._context.notify(
                f"{recorded['obstacle']} can't be sent to other groups, so every group runs training_step"
            )
            with self._strategy.as_device(device):
                others.append(self._synced_effects(self._speculate(i, backward=False)[1]))
        return others

    def _record(self, values: dict[str, Any], loss: Tensor | None, recordings: Mapping[str, Recording]) -> None:
        if not self._strategy.device_index:
            super()._record(values, loss, recordings)
        elif encoded := encode_to_send(self._synced_effects(recordings)):
            values["synced"] = tuple(encoded)
        else:
            values["obstacle"] = recordings["forward"].obstacle or "all that a batch logs and assigns"

    def _forward_backward(self, i: int, batch: Any, backward: bool) -> tuple[Tensor | None, dict[str, Recording]]:
        with self._without_after_backward():
            return super()._forward_backward(i, batch, backward)

    # Batches that every process computes -------------------------------------------------------------

    def _forward_all(self, i: int, forward: Callable[[], Any]) -> Any:
        """Compute batch `i` of the other devices and set their gradient aside, then run device 0's `training_step`."""
        if self._has_computed_others:
            return forward()
        earlier = self._take_gradients()
        others = [self._synced_effects(r) for r in self._compute_others(i, self._context.attributes.snapshot())]
        self._other_gradients = self._take_gradients()
        add_gradients(earlier)
        reseed(self._trainer, self.span.first_number + i)
        with self._merging(others):
            return forward()

    def _backward_all(self, backward: Callable[[Tensor], None], loss: Tensor) -> None:
        """Run device 0's backward, and accumulate the mean gradient of the devices."""
        if self._has_computed_others:
            backward(loss)
            return
        earlier = self._take_gradients()
        with self._without_after_backward():
            backward(loss)
        add_gradients(self._other_gradients)
        self._other_gradients = []
        self._average_gradients()
        add_gradients(earlier)
        self._after_backward(loss)

    def _fall_back(self, i: int) -> None:
        super()._fall_back(i)
        self._recompute_others(i)

    def _recompute_others(self, count: int) -> None:
        """Add the step's first batches of the other devices to device 0's gradient."""
        for earlier in range(count):
            self._compute_others(earlier, None)
        self._average_gradients()

    def _compute_others(self, i: int, start: Any) -> list[dict[str, Recording]]:
        recordings = []
        for device in range(1, self._num_devices):
            with self._strategy.as_device(device):
                recordings.append(self._speculate(i, start)[1])
        return recordings

    def _average_gradients(self) -> None:
        add_gradients([(p, gradient / self._num_devices) for p, gradient in self._take_gradients()])

    def _without_after_backward(self) -> AbstractContextManager[None]:
        """Return a context manager that holds back `on_after_backward`, which under DDP sees the reduced gradient."""
        return replaced(self._trainer.precision_plugin, "post_backward", lambda loss, _: loss.detach())

    def _after_backward(self, loss: Tensor | None) -> None:
        if loss is not None:
            self._trainer.precision_plugin.post_backward(loss, self._trainer.lightning_module)

    # The other devices' side effects -----------------------------------------------------------------

    def _synced_effects(self, recordings: Mapping[str, Recording]) -> list[Event]:
        """Return those of a batch's side effects that DDP would synchronize, and notices about the rest."""
        notices = [
            ("notice", f"training_step assigns {describe(path)}; afterwards all devices see device 0's value")
            for recording in recordings.values()
            for path, _, value in recording.assignments()
            if _holds_data(value)
        ]
        return [*synced_events(recordings.values()), *notices]

    def _merging(self, others: Sequence[Sequence[Event]]) -> AbstractContextManager[None]:
        """Return a context manager for device 0's batch, which adds the other devices' synchronized side effects."""
        for notice in (event[1] for events in others for event in events if event[0] == "notice"):
            self._context.notify(f"warning: {notice}")
        results = self._trainer.fit_loop.epoch_loop._results
        return SyncedEffects(results, self._context.attributes.roots, others).merging()


def _holds_data(value: Any) -> bool:
    """Return whether a value contains a tensor with several elements, as a hidden state or a queue does."""
    sizes: list[int] = []
    apply_to_collection(value, Tensor, lambda t: sizes.append(t.numel()))
    return max(sizes, default=0) > 1
