"""Lets a script go on for two steps after a stop's checkpoint is written, so that its resume can be verified.

Those steps are never committed. Their output is muted, and their files are temporary. They end when they are recorded,
when the script begins to evaluate or leaves its loop, or when the checkpoint is uploaded, whichever is first.

Meanwhile a thread waits for the upload, and then stores the records. Only that thread talks to the other ranks, because
each rank's script may end at another place.
"""

import copy
import os
import threading
import time
from collections.abc import Collection
from contextlib import ExitStack, suppress
from typing import NoReturn

from torch import Tensor, nn

from outlast.core.lifecycle.outcome import Ended, outcome_of
from outlast.errors import EXIT_STOPPED, UserError, report_exit
from outlast.programs.effects.discarded_steps import MIN_RECORDING_S, discarding_effects, is_evaluation
from outlast.programs.loops.session import Session
from outlast.programs.loops.step_record import StepRecord
from outlast.programs.loops.step_recorder import StepRecorder
from outlast.programs.loops.verification import NUM_VERIFIED_STEPS, StepVerifier

MAX_LEAVING_S = 5.0
"""How long the script then has to reach a place where it can be stopped. It may be waiting for a rank that has left."""


class StepsAfterStop:
    """The time between a stop's checkpoint and the end of the script's loops. All ranks construct it together.

    Args:
        session: The training's session, which has written that checkpoint.
        recorder: Records the steps.
        verifier: Stores the records.
        trained: The parameters that the script trains.
    """

    def __init__(
        self, session: Session, recorder: StepRecorder, verifier: StepVerifier, trained: Collection[Tensor]
    ) -> None:
        self._session = session
        self._recorder = recorder
        self._verifier = verifier
        self._trained = {*map(id, trained)}
        self._records = list[StepRecord]()
        self._error: BaseException = Ended(EXIT_STOPPED)
        self._is_time_up = False
        self._has_ended = threading.Event()
        self._thread = threading.Thread(target=self._store, name="outlast-stop", daemon=True)
        self._isolation = ExitStack()

    def begin(self) -> None:
        """Let the script go on without any effect."""
        self._isolation.enter_context(discarding_effects(self._session.engine))
        self._recorder.before_work = self._before_work
        self._recorder.begin()
        self._thread.start()

    def on_request(self, has_updated: bool) -> None:
        """Handle a loop's request for its next item, which ends a step if the script has made an update."""
        if has_updated and not self._has_ended.is_set():
            self._records.append(self._recorder.end())
            if len(self._records) < NUM_VERIFIED_STEPS:
                self._recorder.begin()
        if self._is_time_up or not self._recorder.is_recording:
            self.end()

    def end(self) -> NoReturn:
        """Wait until the checkpoint and the records are stored.

        Raises:
            Ended: They are.
            UserError: The checkpoint couldn't be uploaded.
            KeyboardInterrupt: A second Ctrl-C has asked not to wait.
        """
        self._recorder.close()
        self._isolation.close()
        self._has_ended.set()
        if self._session.engine.stop.is_hurried:
            raise KeyboardInterrupt
        self._thread.join()  # it waits for the store until the grace period ends, and for a rank until its timeout
        raise self._error

    def _before_work(self, module: nn.Module | None) -> None:
        if self._is_time_up or (module is not None and is_evaluation(module, self._trained)):
            self.end()

    def _store(self) -> None:
        stop = self._session.engine.stop
        ends_at = time.monotonic() + min(MIN_RECORDING_S, stop.grace_s / 4)
        try:
            self._session.store_last_step()
        except Exception as e:
            self._error = e
        else:
            self._has_ended.wait(max(0.0, ends_at - time.monotonic()))
            self._is_time_up = True
            with suppress(Exception):  # if another rank or the store fails now, the checkpoint is safe
                self._verifier.on_steps_after_stop(self._records_so_far())
                self._session.store_last_step()  # which now uploads the records
        self._is_time_up = True
        if not self._has_ended.wait(max(0.0, min(MAX_LEAVING_S, stop.deadline - time.monotonic() - 1.0))):
            self._exit()

    def _records_so_far(self) -> list[StepRecord]:
        records = [*self._records]
        latest = self._recorder.record
        if not any(each is latest for each in records):
            records.append(copy.deepcopy(latest))  # the script may still be adding to it
        return records

    def _exit(self) -> NoReturn:
        """End the process without its script."""
        engine = self._session.engine
        outcome = outcome_of(self._error)
        if isinstance(self._error, UserError):
            report_exit(outcome.reason, outcome.code)
        engine.events.emit("exit", code=outcome.code, step=engine.step, reason=outcome.reason)
        os._exit(outcome.code)
