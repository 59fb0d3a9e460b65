"""The engine of a `Trainer`, which calls the methods that a subclass may override."""

from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Any

from torch import nn

from outlast.core.engine.engine import Engine
from outlast.core.engine.local_coordinator import LocalCoordinator
from outlast.core.events import EventLog
from outlast.core.gradients.exchange.interface import Exchange
from outlast.core.gradients.interface import Totals
from outlast.core.parallel import Ranks
from outlast.core.run_dir.checkpoint_files import CONFIG
from outlast.programs.engine_setup import describe_launcher, make_coordinator
from outlast.trainer.config import Config
from outlast.trainer.config.stored import refresh_config
from outlast.trainer.step.backward_pass import BackwardPass
from outlast.trainer.step.buffer_sync import BufferSync
from outlast.trainer.step.code_check import CodeCheck
from outlast.trainer.step.trainer_type import AnyTrainer
from outlast.trainer.step.workload import TrainerState


class TrainerEngine(Engine):
    """An `Engine` that calls a `Trainer`'s `say`, `more`, `begin_step` and `settle`, so that overrides take effect."""

    state: TrainerState  # pyright: ignore[reportIncompatibleVariableOverride]
    code_check: CodeCheck
    buffers: BufferSync
    identifies_corpus = False
    """Whether the default `data_facts` has been called."""

    def __init__(self, trainer: AnyTrainer, config: Config, events: EventLog, ranks: Ranks) -> None:
        self._trainer = trainer
        self.backward = BackwardPass(trainer)
        super().__init__(config, events, ranks, make_coordinator, describe_launcher())

    def running(self) -> AbstractContextManager[Any]:
        """Return the context manager that encloses a run, from before the resume until after the last checkpoint."""
        return self.coordinator

    def before_initialization(self, model: nn.Module) -> None:
        """Tell a model that can start blank not to draw or load its weights, if a peer's will replace them."""
        start_blank = getattr(model, "start_blank", None)
        if start_blank and self.coordinator.will_heal() and self.code_check.may_skip_initialization():
            start_blank()

    def before_update(self) -> None:
        """Note that the model leaves its initial weights, and apply the buffer writes of the step's microbatches."""
        self.code_check.is_due = False
        self.buffers.apply()

    @property
    def update_number(self) -> int:
        """The number of the step whose update is being applied, which may be an inner step."""
        return self.plan.number if self.plan and self.plan.is_inner else self.step + 1

    @property
    def last_commit_samples(self) -> int:
        """The number of samples that the last committed step or round trained on."""
        return self.sync.last_commit_samples

    def is_leader_rank(self) -> bool:
        """Return whether this process reports for the run, which only rank 0 of the leader group does."""
        return self.is_leader() and self.ranks.rank == 0

    def write_config(self) -> None:
        """Write the config into the run directory, for the commands that read the run later."""
        is_accepted = isinstance(self.coordinator, LocalCoordinator)  # peers may still reject a group's config
        if self.ranks.rank == 0 and (is_accepted or not (self.run_dir / CONFIG).exists()):
            refresh_config(self._trainer.config)

    def commit_metrics(self, fields: Mapping[str, Any]) -> dict[str, float]:
        """Return the metrics in the additional fields of a `commit` event: the number of groups, if there are peers."""
        return {"groups": float(len(fields["by"]))} if "by" in fields else {}

    def log(self, text: str) -> None:
        self._trainer.say(text)

    def has_next_step(self) -> bool:
        return self._trainer.more()

    def microbatch_order(self) -> Sequence[int]:
        return self._trainer.begin_step()

    def reduce_gradients(self, peers: Exchange | None = None, seal: int = 0) -> Totals:
        return self._trainer.settle(peers, seal) if peers or seal else self._trainer.settle()
