"""The base class of the drivers, which run the protocol in turns with the training loop."""

import time
from abc import abstractmethod
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from outlast.core.engine.engine import Engine
from outlast.core.engine.step_plan import StepPlan
from outlast.core.engine.tasks import Task, TaskKind
from outlast.core.events import seconds_since
from outlast.core.parallel.devices import DeviceTimer
from outlast.core.replication.connection import Connection
from outlast.core.replication.effect_handler import EffectHandler
from outlast.core.replication.protocol import effects
from outlast.errors import UserError

TrainingEffect = effects.ExchangeSummaries | effects.Compute | effects.ApplyUpdate
"""The effects that need the training loop."""


class ProtocolDriver:
    """Sends the protocol the outcome of each effect that it requests, and hands the training loop those that need it.

    Args:
        engine: The engine.
        connection: This rank's connection.
        perform: Performs an effect through `handler`. A rehearsal injects its faults there.

    Attributes:
        handler: Performs the effects that don't need the training loop.
        effect: The effect that the protocol has requested last, or None before the first.
    """

    def __init__(self, engine: Engine, connection: Connection, perform: Callable[[effects.Effect], Any]) -> None:
        self.engine = engine
        self.connection = connection
        self._perform = perform
        self.handler = EffectHandler(engine, connection)
        self.effect: effects.Effect | None = None
        self._effects = connection.replica.run()
        self._result: Any = None
        """The outcome of `effect`, which is sent to the protocol next."""
        self._is_warm = False
        """Whether a microbatch has run. The first one's duration would make a restarted group idle as a straggler."""
        self._step_began_at = 0.0

    def __iter__(self) -> Iterator[StepPlan]:
        """Yield a plan for each step that this group trains or replays, until the protocol ends."""
        while effect := self._next_effect():
            if isinstance(effect, TrainingEffect):
                self._step_began_at = self._step_began_at or time.perf_counter()
                yield from self._train(effect)
            else:
                self._release_events_before(effect)
                self._result = self._perform(effect)

    @abstractmethod
    def _train(self, effect: TrainingEffect) -> Iterator[StepPlan]:
        """Yield the steps in which the training loop performs an effect, and then set `_result`."""

    def _next_effect(self) -> effects.Effect | None:
        """Send the last effect's result to the protocol, and return its next request, or None if it has ended."""
        engine = self.engine
        protocol = self.connection.protocol
        engine.reproducibility.note_nondeterminism(protocol.rules.nondeterminism, protocol.has_found_rounding)
        protocol.record_nondeterminism(engine.reproducibility.nondeterminism)
        main_process = engine.workload.main_process
        protocol.record_main_process(main_process.is_informed, main_process.lacks, main_process.unreported)
        try:
            self.effect = self._effects.send(self._result)
        except StopIteration:
            return None
        except UserError as e:  # the protocol has rejected this group
            e.args = (f"{e}{engine.reproducibility.gpu_difference}",)
            raise
        return self.effect

    def _release_events_before(self, effect: effects.Effect) -> None:
        """Emit the microbatch events that were held back, if this effect shows that peers have committed the step."""
        if isinstance(effect, effects.FetchState | effects.FetchUpdate):
            self.engine.microbatch_events.release()

    def _stop_step_clock(self) -> float:
        """Return the seconds since the training loop began the step or round that is committed now.

        All ranks call this together and get rank 0's value, so that they base decisions on the same value.
        """
        seconds, self._step_began_at = seconds_since(self._step_began_at), 0.0
        return self.engine.ranks.first(seconds)

    @contextmanager
    def _timed(self, task: Task, timers: dict[int, DeviceTimer], read_s: float = 0.0) -> Iterator[None]:
        """Watch the enclosed microbatch for hangs, and add a timer of it to `timers` if its duration is typical.

        `read_s` is the time that it took to read the batch in advance.
        """
        deadlines = self.connection.collectives.deadlines
        started_at = time.perf_counter()
        limit_s = deadlines.microbatch_s(task.index)
        timer = DeviceTimer(self.engine.ranks.device)
        with self.connection.heartbeat.microbatch(limit_s, step=self.connection.protocol.step):
            yield
        timer.stop()
        deadlines.record(task.index, read_s + time.perf_counter() - started_at)
        if task.kind is not TaskKind.VALIDATE and (self._is_warm or self.engine.workload.warms_up):
            timers[task.index] = timer
        self._is_warm |= task.kind is TaskKind.TRAIN
