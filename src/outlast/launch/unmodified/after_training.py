"""Lets one group run the part of an unmodified script that follows training, so that its results are written once.

The other groups wait, and one of them takes over if that group dies. If it begins another training, they follow.

    RUN/after_training/users/        the lock of the group that runs that part: see `outlast.state.storage.run_lock`
    RUN/after_training/done.json     the step and time at which a group last ended the script, or began a next training
"""

import contextlib
import json
import os
import random
import time
from pathlib import Path
from typing import TYPE_CHECKING

from outlast.config.launch_context import launch_context
from outlast.engine.core import Engine
from outlast.errors import EXIT_FAILED, EXIT_OK, EXIT_STOPPED, EXIT_UNSAVED, ConfigError, StorageError, report_exit
from outlast.utils import bounded_json
from outlast.utils.atomic_fs import refresh, write_atomic
from outlast.utils.rank_env import POOL_HOST, SEVERAL_TRAININGS
from outlast.utils.shutdown import flush_files

if TYPE_CHECKING:
    from outlast.state.storage.run_lock import RunLock

LEADER_HEAD_START_S = 10.0
"""How long the other groups leave the lock to the leader, whose loggers are open."""
POLL_S = 0.2


def choose_host(engine: Engine, is_leader: bool) -> bool | None:
    """Return whether this group leads the rest of the script, or None once another host of a pool has finished it."""
    if POOL_HOST not in os.environ:
        return is_leader
    from outlast.launch.multinode.pool_end import await_turn  # only a run with a store loads its code

    return await_turn(engine, is_leader)


class AfterTraining:
    """Chooses the group that continues the script once the run has finished.

    Args:
        launched_s: The Unix time at which this job started. An earlier job's completion doesn't count, so that
            launching a finished run again repeats the end of the script.

    Attributes:
        is_exclusive: Whether only one group runs the rest of the script.
        is_chosen: Whether this process's group is that one.
    """

    def __init__(self, launched_s: float) -> None:
        self._launched_s = launched_s
        self._lock: RunLock | None = None
        self._marker, self._step = Path(), 0
        self._earlier_steps: dict[Path, int] = {}
        """The last step of each earlier training, by its marker."""
        self.is_exclusive = self.is_chosen = self._is_stopping = self._leads = False

    def choose(self, engine: Engine, is_leader: bool) -> bool:
        """Return whether this group leads the rest of the script, once it may run that. Otherwise, exit."""
        self._marker, self._step = engine.run_dir / "after_training" / "done.json", engine.step
        has_weights, may_continue = engine.step >= engine.total_steps, bool(os.environ.get(SEVERAL_TRAININGS))
        if may_continue:
            launch_context.training += 1
            launch_context.is_between_trainings, self._is_stopping = True, engine.ranks.any(bool(engine.stop.signals))
        # A group without the final weights waits too, because its exit would end a launch that has more to train.
        if not self.is_exclusive and (has_weights or not may_continue):
            launch_context.has_finished = not (may_continue and engine.ranks.first(self._outcome(False)) == "continued")
            is_behind_peers = not launch_context.has_finished and launch_context.num_groups > 1  # who have newer files
            self._leads = bool(choose_host(engine, is_leader)) and not is_behind_peers
            return self._leads

        def wait() -> str:
            try:
                return self._wait(is_leader and has_weights, has_weights)
            except (OSError, StorageError):  # the script may write to a disk that isn't full
                return "chosen" if is_leader else "done"

        flush_files()  # now, so that this group's buffers don't overwrite what the chosen one writes
        try:
            leads_host = choose_host(engine, is_leader)
            is_leader = bool(leads_host)
            outcome = "done" if leads_host is None else engine.ranks.wait_first(wait)
        except SystemExit as e:  # a stop signal, or a store that stays unavailable
            os._exit(EXIT_UNSAVED if e.code == EXIT_UNSAVED else EXIT_STOPPED)
        if outcome == "chosen" and has_weights:
            if not is_leader:
                engine.log("taking over the rest of the script from the leader")
            self.is_chosen = True
            return True
        if (outcome == "continued" and has_weights) or (outcome == "done" and not self.is_exclusive):
            launch_context.has_finished = outcome == "done"
            return False
        if outcome != "done":
            report_exit("no group has finished the script, and this one must load the final checkpoint to do so")
        flush_files()
        # The script's `finally` blocks and `atexit` handlers may save the model too.
        os._exit(EXIT_OK if outcome == "done" else EXIT_FAILED)

    def finish(self, outcome: str = "done") -> None:
        """Record that this group has reached the end of the script, or an error that the others would repeat."""
        if not (self._lock or (self._leads and launch_context.is_between_trainings)):
            return
        # A group that is still passing through earlier trainings must not replace the results with theirs.
        earlier = self._earlier_steps if self._lock and outcome == "done" else {}
        for marker, step in (earlier | {self._marker: self._step}).items():
            with contextlib.suppress(OSError):  # another group then repeats this part
                marker.parent.mkdir(exist_ok=True)
                write_atomic(marker, json.dumps({"step": step, "time_s": time.time(), "outcome": outcome}))
        if self._lock:
            self._lock.close()

    def begin_next(self) -> None:
        """Let the waiting groups follow this one into the program's next training."""
        launch_context.has_finished, self.is_chosen = False, False
        if self._is_stopping:  # the signal came too late to stop the last training
            raise SystemExit(EXIT_STOPPED)
        self.finish("continued")
        self._earlier_steps[self._marker] = self._step
        launch_context.is_between_trainings, self._lock, self._leads = False, None, False

    def _wait(self, is_leader: bool, has_weights: bool) -> str:
        """Wait for as long as another live group runs the script. Return "chosen", or that group's outcome."""
        from outlast.state.storage.run_lock import LockHolder, RunLock  # a custom loop rarely gets here

        directory, jitter = self._marker.parent, random.SystemRandom()
        directory.mkdir(exist_ok=True)
        due_s = time.monotonic() + (0 if is_leader else LEADER_HEAD_START_S * (1 if has_weights else 2))
        while not (outcome := self._outcome(not has_weights)):
            if self._lock:
                return "chosen"
            if time.monotonic() >= due_s:
                with contextlib.suppress(ConfigError):  # another group has the lock
                    self._lock = RunLock(directory, LockHolder("train"))
                    self._lock.start_heartbeat()
                    continue
                due_s = time.monotonic() + 1
            time.sleep(POLL_S * jitter.uniform(0.5, 1.5))  # groups that ask at once may both be rejected
        if self._lock:
            self._lock.close()
        self._lock = None
        return outcome

    def _outcome(self, is_behind: bool) -> str:
        refresh(self._marker.parent)
        try:
            done = bounded_json.load(self._marker)
            is_current = done["time_s"] >= self._launched_s and (is_behind or done["step"] == self._step)
            return str(done.get("outcome", "done")) if is_current else ""
        except (OSError, ValueError, KeyError, TypeError):
            return ""
