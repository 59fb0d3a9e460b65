"""Has the watchdog end a script that hangs in its training loops.

A thread looks for `SignsOfProgress`, and renews the watchdog's deadline whenever any rank has found one, because the
others may be waiting for that rank. A hang that holds the GIL stops the thread too, so its deadline passes as well.
"""

import sys
import threading
import time
import traceback
from contextlib import suppress
from pathlib import Path

import torch.distributed as dist

from outlast.config.context.launch_context import launch_context, training_suffix
from outlast.core.engine.engine import Engine
from outlast.core.replication.lighthouse import hang_limits
from outlast.core.replication.lighthouse.heartbeat import Heartbeat
from outlast.programs.loops.signs_of_progress import SignsOfProgress
from outlast.utils.user_sources import is_user_module

MAX_INTERVAL_S = 5.0
"""The longest interval at which the thread looks. With a short limit, it is a tenth of that."""
COLLECTIVE_TIMEOUT_S = 24 * 3600.0
"""How long outlast's own collectives wait for a watched rank, whose evaluation may take hours."""


class HangWatch:
    """Watches one training. All ranks construct it together, in the thread that trains.

    Args:
        engine: The training's engine.

    Attributes:
        signs: Must be told of steps and batches.
        has_hung: Whether the run was killed as hung before.
    """

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        run_dir = engine.run_dir.absolute()
        group = f"g{launch_context.group}"
        member = f"{group}:{launch_context.incarnation}{training_suffix(launch_context.training)}"
        self._record = hang_limits.record_path(run_dir, member, engine.ranks.rank)
        self._killed_after_s = max(engine.ranks.all(hang_limits.longest_killed_s(run_dir, group)))
        self.has_hung = self._killed_after_s > 0
        self.signs = SignsOfProgress(Path(launch_context.config.job.run_dir, "logs").absolute())
        self._heartbeat: Heartbeat | None = getattr(Heartbeat, "current", None)  # a rehearsal has none
        self._key = f"outlast/progress/{member}"
        self._training_thread = threading.get_ident()
        self._longest_gap_s = 0.0
        self._has_ended = threading.Event()
        self._thread: threading.Thread | None = None

    def begin(self) -> None:
        """Expect progress from now on, unless that has begun."""
        heartbeat = self._heartbeat
        if self._thread or not heartbeat:
            return
        self._engine.ranks.extend_timeout(COLLECTIVE_TIMEOUT_S)
        heartbeat.set_kill_record(self._record, self._killed_after_s)
        heartbeat.expect_progress(self._limit_s)
        self._thread = threading.Thread(target=self._run, args=(heartbeat,), name="outlast-progress", daemon=True)
        self._thread.start()

    def on_step(self) -> None:
        """Note that a step has ended."""
        self.signs.note_step()
        self.begin()

    def end(self) -> None:
        """Expect no more progress of this rank."""
        self._has_ended.set()
        if self._thread:
            self._thread.join(MAX_INTERVAL_S)

    @property
    def _limit_s(self) -> float:
        given_ms = self._engine.config.fault_tolerance.microbatch_timeout_ms
        return hang_limits.idle_limit(given_ms, self._longest_gap_s, self._killed_after_s)

    def _run(self, heartbeat: Heartbeat) -> None:
        try:
            with suppress(dist.DistError):  # the ranks' store is gone, so the group is about to be restarted
                self._renew_deadline(heartbeat)
        finally:
            heartbeat.expect_progress(None)
            self.signs.close()

    def _renew_deadline(self, heartbeat: Heartbeat) -> None:
        """Renew the deadline after each progress, until `end` is called. The ranks count theirs in their store."""
        # The script's own connection may be blocked in a wait for another rank.
        store = dist.distributed_c10d._get_default_store().clone() if self._engine.ranks.size > 1 else None
        seen_count = 0
        progressed_at = time.monotonic()
        while not self._has_ended.wait(min(MAX_INTERVAL_S, self._limit_s / 10)):
            has_new = self.signs.has_new() or self._is_excused(heartbeat, progressed_at)
            count = store.add(self._key, int(has_new)) if store else seen_count + has_new
            if count != seen_count:
                now = time.monotonic()
                self._longest_gap_s = max(self._longest_gap_s, now - progressed_at)
                heartbeat.expect_progress(self._limit_s)
                seen_count = count
                progressed_at = now
            else:
                heartbeat.note_idle_place(self._find_place())

    def _find_place(self) -> str:
        """Return the innermost line of the user's code in the thread that trains, as in `train.py:21`, or ""."""
        for frame, line in traceback.walk_stack(sys._current_frames()[self._training_thread]):
            if is_user_module(frame.f_globals.get("__name__")):
                return f"{Path(frame.f_code.co_filename).name}:{line}"
        return ""

    def _is_excused(self, heartbeat: Heartbeat, since: float) -> bool:
        """Return whether this rank has compiled since some time, is in a debugger, or is writing a checkpoint."""
        write = self._engine.checkpoints.writer.running
        is_writing = write is not None and write.is_alive() and not write.has_stalled()
        is_debugged = heartbeat.is_in_debugger or sys.monitoring.get_tool(sys.monitoring.DEBUGGER_ID) is not None
        return is_writing or is_debugged or heartbeat.has_compiled(since)
