"""The start of a `Trainer`'s epochs, whose hooks a process repeats if it resumes or rejoins in mid-epoch."""

import copy
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import xxhash
from transformers import TrainerCallback

from outlast.config.context import remedies
from outlast.core.gradients.numerics.rng import RngState, seed_all
from outlast.errors import DataError
from outlast.frameworks.interface import IntegrationRun
from outlast.hf.attributes import TrainerAttributes
from outlast.hf.batches.step_loader import Leftover, StepLoader, batch_digest
from outlast.programs.api.step import Step


class EpochPosition:
    """Checkpointed state that records where training is within its epochs, and whether it was stopped early.

    Attributes:
        epoch_start: What `on_epoch_begin` last saw, so that a process that starts in mid-epoch can repeat the call.
        has_stopped: Whether a callback has ended the run.
    """

    _outlast_label = "Position"
    compared = False

    def __init__(self, steps: StepLoader) -> None:
        self._steps = steps
        self.epoch_start = dict[str, Any]()
        self.has_stopped = False

    def state_dict(self) -> dict[str, Any]:
        """Return the position in the data, the state at the start of the epoch, and whether training was stopped."""
        state = {"offset": self._steps.offset, "epoch start": self.epoch_start, "stopped": self.has_stopped}
        return state | ({"leftover": [*self._steps.leftover]} if self._steps.leftover else {})

    def load_state_dict(self, values: Mapping[str, Any]) -> None:
        """Restore the position in the data, the state at the start of the epoch, and whether training was stopped."""
        self._steps.offset = values["offset"]
        self.epoch_start = values["epoch start"]
        self._steps.leftover = Leftover(*values["leftover"]) if "leftover" in values else None
        self.has_stopped = values["stopped"]


class EpochHooks:
    """Calls `on_epoch_begin` and `set_epoch` once per epoch and process, so that the state has their effects once.

    Args:
        trainer: The trainer that was passed to `survive`.
        steps: The trainer's data.
        attributes: The attributes that user code changes.
        notify: Calls the callbacks' hook of a given name.
    """

    run: IntegrationRun

    def __init__(
        self, trainer: Any, steps: StepLoader, attributes: TrainerAttributes, notify: Callable[[str], Any]
    ) -> None:
        self._trainer = trainer
        self._steps = steps
        self._attributes = attributes
        self._notify = notify
        self.position = EpochPosition(steps)
        self._epoch: int | None = None
        """The epoch whose `on_epoch_begin` this process has called last."""

    def prepare(self, step: Step) -> None:
        """Run the epoch-start hooks if this process is new to the step's epoch, and restore loaded user attributes."""
        epoch = self._steps.locate(step)[0]
        start = self.position.epoch_start
        if epoch != self._epoch:
            is_resumed = self._trainer.state.global_step > self._steps.prior_steps
            if start.get("epoch") == epoch or (not start and is_resumed):
                self._repeat(epoch)
            else:
                self._attributes.tracker.restore(epoch)
                self.begin(epoch)
                return
        self._attributes.tracker.restore()

    def begin(self, epoch: int) -> None:
        """Run the hooks of a new epoch, and record what a later process needs to repeat them."""
        t = self._trainer
        start = {"epoch": epoch, "state": [t.state.global_step, t.state.epoch]}
        start["parameter groups"] = len(t.optimizer.param_groups)
        self.position.epoch_start = start | {"first batch": self._call(epoch)}

    @contextmanager
    def repeating(self, event: str, num_groups: int) -> Iterator[None]:
        """Context manager for rerunning a callback hook, which undoes its changes to the stateful objects.

        Args:
            event: The name of the hook.
            num_groups: The number of parameter groups left within the block, so that the hook can add the others again.
        """
        if not self.run.ranks.any(self.has_hook(event)):
            yield
            return
        with self.run.repeating():
            optimizer = self._trainer.optimizer
            groups = [*optimizer.param_groups]
            del optimizer.param_groups[num_groups:]
            yield
            optimizer.param_groups[:] = groups

    def has_hook(self, event: str) -> bool:
        """Return whether any user-defined callback overrides the hook named `event`."""
        default = getattr(TrainerCallback, event)
        return any(
            getattr(getattr(c, event), "__func__", None) is not default for c in self._attributes.callbacks.values()
        )

    def _repeat(self, epoch: int) -> None:
        """Rerun `on_epoch_begin` and `set_epoch` after a mid-epoch resume, to recreate effects that aren't saved."""
        t = self._trainer
        start = self.position.epoch_start  # empty in checkpoints of earlier versions
        counters = (t.state.global_step, t.state.epoch)
        control = copy.copy(t.control)
        with self.repeating("on_epoch_begin", start.get("parameter groups", len(t.optimizer.param_groups))):
            self._attributes.rewind(epoch, start.get("attributes", {}))
            t.state.global_step, t.state.epoch = start.get("state", counters)
            found = self._call(epoch)
        (t.state.global_step, t.state.epoch) = counters
        t.control = control
        expected = start.get("first batch")
        if found and expected and found != expected and t._run_options.get("check", True):
            raise DataError(
                f"the first batch of epoch {epoch} differs from the one before the restart: make set_epoch and "
                "on_epoch_begin derive the data from the epoch number alone, or accept the changed data with "
                f"{remedies.option('check', False)}"
            )

    def _call(self, epoch: int) -> str | None:
        """Call `on_epoch_begin` and `set_epoch`. Return a hash of the first batch, if user code may have changed it.

        A stream's first batch isn't hashed, because a process that starts in mid-epoch can't go back to it.
        """
        t = self._trainer
        steps = self._steps
        self._epoch = epoch
        rng = RngState()
        seed_all(xxhash.xxh3_64_intdigest(f"epoch {epoch}".encode(), seed=t.args.seed % 2**64))
        with self._attributes.tracker.opening_code(epoch):
            self._notify("on_epoch_begin")
            steps.start_epoch(epoch)
        rng.restore()
        if steps.source.is_indexed:  # fixes the sample order before later values of the sampler are restored
            steps.available(epoch, range(1))
        may_change = any(map(self.has_hook, ("on_epoch_begin", "on_epoch_end"))) or hasattr(steps.dataset, "set_epoch")
        if may_change and steps.source.is_indexed and steps.available(epoch, range(1)):
            return batch_digest(steps.source.read(epoch, 0, {}))
        return None
