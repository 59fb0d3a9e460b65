"""One optimizer step on several devices, as DDP makes it. Uses private names of Lightning.

With D devices, the run's step has D microbatches for each batch of Lightning's loop. The loop sees device 0's batches
and side effects. The other devices contribute what DDP would synchronize: their gradients, their updates of
torchmetrics objects, and the values that they log with `sync_dist=True`.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from typing import Any, cast

from lightning_utilities.core.apply_func import apply_to_collection
from torch import Tensor

from outlast.api.step import Microbatch, Step
from outlast.errors import UserError
from outlast.lightning.accumulation_window import Gradients, Span, WindowContext, add_gradients
from outlast.lightning.attributes import describe
from outlast.lightning.batch_effects import Recording
from outlast.lightning.ddp_ranks import is_synced, reduce_logged
from outlast.lightning.hooks import reseed
from outlast.lightning.multiplied_batches import device_multiplier
from outlast.lightning.replicated_window import ReplicatedWindow
from outlast.lightning.weight_changes import StagedWeights
from outlast.state.tracking.objects import resolve
from outlast.state.value_encoding import decode, encode
from outlast.utils.patching import replaced


class _DeviceStep:
    """A view of the run's step with one microbatch per batch, which is yielded once for each device.

    The devices take turns, with `size` consecutive microbatches each.
    """

    def __init__(self, step: Step, strategy: Any, size: int) -> None:
        self._step, self._strategy, self._devices, self._size = step, strategy, strategy.world_size, size

    def __iter__(self) -> Iterator[Microbatch]:
        for microbatch in self._step:
            turn, offset = divmod(microbatch.number, self._size)
            microbatch.number, device = turn // self._devices * self._size + offset, turn % self._devices
            with self._strategy.as_device(device):
                yield microbatch

    @property
    def values(self) -> Sequence[dict[str, Any]]:
        return [values for slot, values in enumerate(self._step.values) if slot // self._size % self._devices == 0]

    def other_values(self, i: int) -> Sequence[dict[str, Any]]:
        """Return the side values of batch `i` on the devices after the first."""
        first = i // self._size * self._size * self._devices + i % self._size
        return self._step.values[first :: self._size][1 : self._devices]

    def __getattr__(self, name: str) -> Any:
        return getattr(self._step, name)


class DeviceWindow(ReplicatedWindow):
    """Computes the batches of one optimizer step for all devices of a DDP job."""

    def __init__(self, context: WindowContext, step: Step, span: Span, staging: StagedWeights) -> None:
        trainer, has_shares = context.trainer, not (context.run.is_exact or span.leased)
        size = trainer.accumulate_grad_batches // device_multiplier(trainer) if has_shares else 1
        self._strategy, self._device_step = trainer.strategy, _DeviceStep(step, trainer.strategy, size)
        super().__init__(context, cast(Step, self._device_step), span, staging)
        self._other_gradients: Gradients = []
        self._is_shared_batch = False

    def compute(self, closure: Any, run: Callable[[], Any], index: int, batch: Any, is_edited: bool) -> Any:
        """Process one batch of each device in place of Lightning's closure, and return device 0's result."""
        if is_edited:
            raise UserError(
                "on_train_batch_start changes the batch, but with several devices it sees only the first device's: "
                "change the batch in on_after_batch_transfer or training_step"
            )
        # These stay in place, because an optimizer may call the closure again.
        closure._step_fn = partial(self._forward_all, index - self.span.indices.start, closure._step_fn)
        closure._backward_fn = closure._backward_fn and partial(self._backward_all, closure._backward_fn)
        return super().compute(closure, run, index, batch, is_edited)

    # Batches that the groups share -------------------------------------------------------------------

    def _compute_shared(self, i: int, closure: Any, run: Callable[[], Any]) -> Any:
        self._take_gradients()
        self._exchange()
        others = [values["synced"] for values in self._device_step.other_values(i)]
        with replaced(self, "_is_shared_batch", True), self._merging(others), self._without_after_backward():
            result = super()._compute_shared(i, closure, run)
        if closure._backward_fn and not self._step.skipped:
            self._after_backward(result.loss)
        return result

    def _record(self, values: dict[str, Any], loss: Tensor | None, recordings: Mapping[str, Recording]) -> None:
        if self._strategy.device_index:
            values["synced"] = self._synced_effects(recordings)
        else:
            super()._record(values, loss, recordings)

    def _forward_backward(self, i: int, batch: Any, backward: bool) -> tuple[Tensor | None, dict[str, Recording]]:
        if self._strategy.device_index and not i:  # the caller passes the loop's batch, which is device 0's
            batch = self._prepared(i)
        with self._without_after_backward():
            return super()._forward_backward(i, batch, backward)

    # Batches that every process computes -------------------------------------------------------------

    def _forward_all(self, i: int, forward: Callable[[], Any]) -> Any:
        """Compute batch `i` of the other devices and set their gradient aside, then run device 0's `training_step`."""
        if self._is_shared_batch:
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
        if self._is_shared_batch:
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
        for earlier in range(i):
            self._compute_others(earlier, None)
        self._average_gradients()

    def _compute_others(self, i: int, start: Any) -> list[dict[str, Recording]]:
        recordings = []
        for device in range(1, self._strategy.world_size):
            with self._strategy.as_device(device):
                recordings.append(self._speculate(i, start)[1])
        return recordings

    def _average_gradients(self) -> None:
        add_gradients([(p, gradient / self._strategy.world_size) for p, gradient in self._take_gradients()])

    def _without_after_backward(self) -> AbstractContextManager[None]:
        """Return a context manager that holds back `on_after_backward`, which under DDP sees the reduced gradient."""
        return replaced(self._trainer.precision_plugin, "post_backward", lambda loss, _: loss.detach())

    def _after_backward(self, loss: Tensor) -> None:
        self._trainer.precision_plugin.post_backward(loss, self._trainer.lightning_module)

    # The other devices' side effects -----------------------------------------------------------------

    def _synced_effects(self, recordings: Mapping[str, Recording]) -> tuple[Any, ...]:
        """Return those of a batch's side effects that DDP would synchronize, and notices about the rest."""
        events: list[Any] = []
        for recording in recordings.values():
            if recording.has_metric_obstacle:
                events.append(("notice", f"{recording.obstacle} can't be sent, so only device 0's batches update it"))
            for encoded in recording._events:
                match event := decode(encoded):
                    case ("metric", _, "forward" | "update", _, _):
                        events.append(event)
                    case ("log", hook, name, Tensor() as value, _, _, options) if is_synced(options):
                        events.append(("log", hook, name, value, options["batch_size"]))
                    case (tuple(path), "set" | "fill", value) if _holds_data(value):
                        notice = f"training_step assigns {describe(path)}; afterwards all devices see device 0's value"
                        events.append(("notice", notice))
                    case _:
                        pass
        return tuple(encode(events))

    @contextmanager
    def _merging(self, others: Sequence[Sequence[Any]]) -> Iterator[None]:
        """Context manager for device 0's batch, which first applies the other devices' synchronized side effects."""
        logged: dict[tuple[str, str, int], list[tuple[Tensor, int | None]]] = {}
        for encoded in others:
            seen = Counter[tuple[str, str]]()
            for event in decode(encoded):
                match event:
                    case ("metric", path, method, args, kwargs):
                        getattr(resolve(self._context.attributes.roots, path), method)(*args, **kwargs)
                    case ("log", hook, name, value, batch_size):
                        seen[hook, name] += 1
                        logged.setdefault((hook, name, seen[hook, name]), []).append((value, batch_size))
                    case _:
                        self._context.notify(f"warning: {event[1]}")
        results, calls = self._trainer.fit_loop.epoch_loop._results, Counter[tuple[str, str]]()
        log = results.log

        def log_reduced(hook: str, name: str, value: Any, **options: Any) -> None:
            if isinstance(value, Tensor) and is_synced(options):
                calls[hook, name] += 1
                if found := logged.get((hook, name, calls[hook, name])):
                    own = (value.detach(), options["batch_size"] or found[0][1])
                    value, options["batch_size"] = reduce_logged(
                        [own, *found], options["reduce_fx"], options["on_epoch"]
                    )
            log(hook, name, value, **options)

        with replaced(results, "log", log_reduced):
            yield


def _holds_data(value: Any) -> bool:
    """Return whether a value contains a tensor with several elements, as a hidden state or a queue does."""
    sizes: list[int] = []
    apply_to_collection(value, Tensor, lambda t: sizes.append(t.numel()))
    return max(sizes, default=0) > 1
