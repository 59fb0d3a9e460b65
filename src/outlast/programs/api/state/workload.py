"""The adapter through which the engine drives a custom training loop."""

import functools
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from outlast.config import Settings
from outlast.core.engine.engine import Engine
from outlast.core.engine.factory import make_strategy
from outlast.core.engine.workload import Workload, WorkSpec
from outlast.core.events import EventLog
from outlast.core.gradients.interface import Accumulator, Totals
from outlast.core.gradients.numerics.rng import derive_seed, seed_all
from outlast.core.parallel import Ranks
from outlast.core.parallel.mesh import SAMPLE_DIMS
from outlast.programs.api.checks.parity import require_parity
from outlast.programs.api.state.loop_state import CustomLoopState
from outlast.programs.api.state.main_process import ScriptMainProcess
from outlast.programs.api.state.shared_weights import SharedWeights
from outlast.programs.effects.buffers.recorder import running_statistics
from outlast.programs.effects.microbatches import MicrobatchEffects
from outlast.programs.engine_setup import describe_launcher, make_coordinator
from outlast.programs.state.stateful_objects import StatefulObjects
from outlast.programs.state.tracking.side_effects import SideEffects
from outlast.programs.state.unsaved_tensors import UNSAVED_TENSORS
from outlast.utils.messages.log import logger


def _rng_stream(ranks: Ranks) -> int:
    """Return the lowest rank of a mesh that has the same samples and the same initial seed as this one.

    Pipeline stages and context-parallel ranks thus share random numbers only if the script seeds them alike.
    """
    if not ranks.layout:
        return 0
    streams = ranks.all([ranks.layout.index(*SAMPLE_DIMS), torch.initial_seed()])
    return streams.index(streams[ranks.rank])


class CustomLoop(Workload):
    """Adapts a script that uses `outlast.run` to the engine. It creates the engine and the training state.

    A microbatch is just a number here: the script loads its data, and runs its own evaluations.

    Args:
        config: The run's settings, with its directory and number of steps.
        events: This process's event log.
        objects: The model, the optimizers and the other stateful objects.
        ranks: The ranks of this group.
        microbatches: The number of microbatches per step, over all groups.
        seed: The seed of the microbatches' RNG states.
        checkpoint_interval: Steps between checkpoints.
        digest_every: Steps between digests of the state.
        may_reopen: Whether to continue a run that ended early.
        frees: Whether gradients are accumulated and freed during the backward pass.
        recheck_rate: The fraction of microbatches that a second group computes too.
        recheck_after_heal: Whether a group that has loaded its state must reproduce a peer's microbatch.
        keeps_position: Whether the run reads the data, and saves its position there in batches.
    """

    def __init__(
        self,
        config: Settings,
        events: EventLog,
        objects: StatefulObjects,
        ranks: Ranks,
        *,
        microbatches: int,
        seed: int,
        checkpoint_interval: int,
        digest_every: int,
        may_reopen: bool | Callable[[], bool] = False,
        frees: bool = False,
        recheck_rate: float = 0.0,
        recheck_after_heal: bool = False,
        keeps_position: bool = False,
    ) -> None:
        self.spec = WorkSpec(
            config.fault_tolerance.share_of(microbatches),
            1,
            is_user_program=True,
            checkpoint_interval=checkpoint_interval,
            digest_every=digest_every,
            recheck_after_heal=recheck_after_heal,
            keeps_position=keeps_position,
        )
        self.microbatches = microbatches
        self._seed = seed
        self._recheck_rate = recheck_rate
        self.objects = objects
        self.is_inspected = False
        """Whether a replay examines the current step; see `Microbatch.report_own_mean`."""
        self.has_sequential_data = False
        """Whether a batch that wasn't assigned to this group is too slow to read."""
        self.is_probing = False
        """Whether the open microbatch is computed only to verify a semi-synchronous resume; see `probe.py`."""
        self.is_stopping = False
        """Whether the open step follows a stop's checkpoint, and only serves to verify its resume."""
        self.has_unreproducible_items = False
        """Whether the script has called `step.map` with `reproducible=False`."""
        self.undo_microbatches: Callable[[], None] | None = None
        """Undoes what an integration has let the open step's microbatches change, if a stop abandons the step."""
        self._versions: dict[str, int] | None = None
        self.rng_stream = _rng_stream(ranks)
        """Part of each microbatch's seed, which tells the ranks of a mesh apart."""
        self.engine = Engine(config, events, ranks, make_coordinator, describe_launcher())
        self.log_once = functools.cache(lambda text: logger.warning(text) if ranks.rank == 0 else None)
        self.state = CustomLoopState(self.engine, objects, microbatches, seed, may_reopen, frees)
        self.gradients = self.state.gradients
        self.tracker = self.state.tracker
        self.verifier = self.state.verifier
        self.side_effects = SideEffects(self.tracker)
        self.microbatch_effects = MicrobatchEffects(self.tracker, self.side_effects)
        self.engine.attach(
            self.state,
            self,
            lambda engine: make_strategy(engine, objects.model, objects.trained_parameters, self._running_statistics),
        )
        self.main_process = ScriptMainProcess(self.state, self.engine.sync.is_synchronous)
        self.shared_weights = SharedWeights(self.engine.sync, ranks, self.state, self.log_once, self.reject_difference)
        self._compared = self.tracker if self.engine.sync.is_synchronous else self.shared_weights
        """Describes the values that groups are expected to share, and compares those descriptions."""

    def reject_difference(self, difference: str) -> None:
        """Reject a program that would get another model than without outlast, or warn if the user has allowed that."""
        require_parity(difference, self.engine.config.checkpoint.allow_change)
        self.log_once(f"warning: {difference}")

    def _running_statistics(self) -> dict[str, Tensor]:
        trained = self.objects.trained_parameters()
        modules = self.objects.named_modules.items()
        return running_statistics({key: m for key, m in modules if any(name.startswith(f"{key}.") for name in trained)})

    @property
    def accumulator(self) -> Accumulator:
        """The gradient accumulator. It is replaced when the set of trained parameters changes."""
        return self.gradients.accumulator

    def microbatch_number(self, index: int) -> int:
        """Return the run-wide number of a microbatch of the current step."""
        return self.engine.sync.microbatch_number(self.engine.step + 1, index)

    def seed(self, *section: int) -> None:
        """Seed the global RNGs for a section of the run, identically on every group."""
        seed_all(derive_seed(self._seed, *section))

    def learning_rate(self, step: int) -> float | None:
        """Return the first optimizer's current learning rate. Semi-synchronous groups each have their own."""
        groups = self.objects.optimizers[0].param_groups if self.objects.optimizers else ()
        rate = groups[0].get("lr") if groups and self.engine.sync.is_synchronous else None
        return None if rate is None else float(rate)

    def recheck_rate(self) -> float:
        return self._recheck_rate

    def prefetch(self, indices: Sequence[int]) -> None:
        if self.batches:
            self.batches.assign([task.index for task in self.engine.rank_tasks(indices)])

    def tracked_summary(self) -> Mapping[str, Any] | None:
        summary = self._compared.summary
        if summary is None or not self.state.unsaved:
            return summary
        return {**summary, UNSAVED_TENSORS: ["", self.state.unsaved]}  # the tracker skips a row with an empty hash

    def compare_tracked(self, summaries: Sequence[Mapping[str, Any]]) -> None:
        self.tracker.summary = None
        if not self.engine.config.fault_tolerance.mixed_hardware:  # there, a `best_loss` differs by rounding
            self._compared.compare(summaries)
        for _, unsaved in (summary[UNSAVED_TENSORS] for summary in summaries if UNSAVED_TENSORS in summary):
            self.state.compare_unsaved(unsaved)

    def on_replayed_round(self) -> None:
        self.tracker.main.on_replayed_round()

    def open_step(self, may_export: bool) -> None:
        """Note that a step begins. `may_export` says whether the last commit's state may be needed during it."""
        self.batches = self.undo_microbatches = None
        self.state.leader_state.open_step()
        self.tracker.open_step(may_export)
        self._versions = self.state.versions() if may_export else None

    def forbid_abandoning(self) -> None:
        """Note that the open step may change the state in ways that can't be seen, so that a stop must complete it."""
        self._versions = None

    def has_committed_state(self) -> bool:
        if self._versions is None or self.tracker.lacks_committed_values():
            return False
        changed = {name for name, version in self.state.versions().items() if version != self._versions[name]}
        return changed <= running_statistics(self.objects.named_modules).keys()  # each microbatch restores those

    def on_early_end(self) -> None:
        self.state.is_ending = True

    def before_reduce(self) -> None:
        self.objects.microbatches_done()

    def on_round(self, metrics: dict[str, float], totals: Totals, seconds: float) -> None:
        self.state.loss = metrics["loss"]
        self.tracker.main.commit(self.engine.sync.round, is_thorough=True)
        self.after_commit()

    def after_commit(self) -> None:
        """Log a hash of the training state and start a checkpoint, if either is due after the step just committed."""
        self.engine.after_commit(**({"last": True} if self.state.is_ending else {}))
