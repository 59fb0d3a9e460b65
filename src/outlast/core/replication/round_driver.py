"""Drives semi-synchronous training: one quorum, the inner steps and one exchange for each round."""

import time
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, cast

from outlast.core.engine.engine import Engine
from outlast.core.engine.step_plan import StepPlan
from outlast.core.events import to_ranges
from outlast.core.replication.connection import Connection
from outlast.core.replication.protocol import effects
from outlast.core.replication.protocol_driver import ProtocolDriver, TrainingEffect

if TYPE_CHECKING:
    from outlast.core.semisync.fragment_sync import RoundTotals
    from outlast.core.semisync.strategy import SemiSync


STATE_CHANGING_EFFECTS = (
    effects.Compute,
    effects.ApplyUpdate,
    effects.DropGradients,
    effects.FetchState,
    effects.ReplayRound,
)
"""The effects that change the training state of a semi-synchronous group."""


class RoundDriver(ProtocolDriver):
    """Runs the protocol for semi-synchronous rounds."""

    def __init__(self, engine: Engine, connection: Connection, perform: Callable[[effects.Effect], Any]) -> None:
        super().__init__(engine, connection, perform)
        self._sync = cast("SemiSync", engine.sync)
        self._deferred: effects.Effect | None = None
        """An effect that the protocol has requested during an inner step, and that is performed after it."""
        self._warned_of_long_round = False

    def _train(self, effect: TrainingEffect) -> Iterator[StepPlan]:
        if isinstance(effect, effects.Compute):
            yield from self._inner_steps(effect)
        else:
            assert isinstance(effect, effects.ApplyUpdate)
            self._commit(effect)

    def _next_effect(self) -> effects.Effect | None:
        deferred, self._deferred = self._deferred, None
        return deferred or super()._next_effect()

    def _inner_steps(self, effect: effects.Compute) -> Iterator[StepPlan]:
        """Yield this group's inner steps, and report them to the protocol."""
        sync = self._sync
        self.connection.collectives.round_began_at = time.monotonic()
        computed_before = sync.num_computed
        began_at = time.perf_counter()

        def result() -> effects.Computed:
            computed = sync.num_computed - computed_before
            mean_us = computed and 1e6 * (time.perf_counter() - began_at) / computed  # including the updates
            return effects.Computed(effect.microbatches[:computed], (mean_us,) * computed)

        round_size = sum(map(len, self.connection.plan.assignment.values()))
        yield from sync.inner_steps(
            effect.microbatches,
            lambda task: self._timed(task, {}),
            round_size,
            lambda: self._exchange_within_step(result()),
        )
        self._result = result()

    def _exchange_within_step(self, computed: effects.Computed) -> "RoundTotals | None":
        """Advance the protocol while a round's last step is open, as far as that leaves the training state unchanged.

        Return the round's totals if its commit comes next.
        """
        self._result = computed
        while effect := self._next_effect():
            if isinstance(effect, effects.Compute) and not effect.microbatches:  # a retry only repeats the exchange
                self.connection.collectives.round_began_at = time.monotonic()
                self._result = effects.Computed((), ())
            elif isinstance(effect, STATE_CHANGING_EFFECTS):
                self._deferred = effect
                return cast("RoundTotals", self.handler.totals) if isinstance(effect, effects.ApplyUpdate) else None
            else:
                self._result = self._perform(effect)
        return None

    def _commit(self, effect: effects.ApplyUpdate) -> None:
        """Apply the outer update of a round that has been all-reduced, and keep it for peers that missed it."""
        connection = self.connection
        handler = self.handler
        connection.recovery.before_round(cast("RoundTotals", handler.totals).fragment_mean)
        sent_bytes, received_bytes = connection.collectives.take_traffic()
        self._sync.commit(
            handler.totals,
            by={name: to_ranges(indices) for name, indices in effect.assignment.items()},
            machines=connection.plan.machines,
            key=effect.key,
            lineage=effect.lineage,
            previous=handler.previous_lineage,
            sent_bytes=sent_bytes,
            received_bytes=received_bytes,
        )
        handler.release_totals()
        connection.recovery.keep_round(connection.protocol.step - 1, handler.previous_lineage)
        self._warn_of_long_round()
        seconds = self._stop_step_clock()
        self._result = effects.UpdateApplied(seconds, connection.recovery.first_kept_step, self._sync.work)

    def _warn_of_long_round(self) -> None:
        """Warn once if a semi-synchronous round takes longer than torchft's lighthouse waits for a busy group.

        outlast's lighthouse waits for any live group.
        """
        seconds = time.monotonic() - self.connection.collectives.round_began_at
        limit_s = self.connection.timeouts.busy_member
        if seconds > limit_s and not (self.connection.lighthouse.client.remembers or self._warned_of_long_round):
            self._warned_of_long_round = True
            self.engine.log(
                f"warning: a semi-synchronous round took {seconds:.0f} s, but torchft's lighthouse waits only "
                f"{limit_s:g} s, so rejoining peers may continue without this group, which then loses the round; use "
                "`outlast lighthouse`, raise fault_tolerance.join_timeout_ms, or set fault_tolerance.sync_seconds"
            )
