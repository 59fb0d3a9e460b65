"""A watchdog process per rank, which sends heartbeats even while the trainer is blocked. Imports no torch.

The watchdog is forked before torch has run anything, so it shares the trainer's memory and costs little. The trainer
writes the deadline of its current phase to shared memory, and rank 0's watchdog sends the group's heartbeats until that
deadline. After it, or while the trainer is stopped (SIGSTOP, a debugger), the watchdog asks the lighthouse not to wait
for this group. A trainer that stays stuck much longer is killed, and its launcher restarts it. If no other live group
has the state, the trainer gets `times.phase` longer, because a common cause such as a shared disk may recover.
Microbatches run the user's code and may be legitimately slow, so `hang_limits` decides when one counts as hung.

A script with its own loops has no phases and no peers. It only renews one deadline; see `Heartbeat.expect_progress`.
"""

import contextlib
import ctypes
import gc
import math
import mmap
import os
import select
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import ClassVar, Literal, NoReturn

from outlast.config import job_token
from outlast.config.timeouts import Timeouts
from outlast.core.replication.lighthouse import hang_limits
from outlast.core.replication.lighthouse.client import LighthouseClient, LighthouseError, UnknownCallError
from outlast.core.replication.lighthouse.compilations import CompilationTracker
from outlast.core.replication.lighthouse.messages import COMPILING, LATE, STOPPED
from outlast.errors import StorageError
from outlast.utils.background import run_with_timeout
from outlast.utils.processes import forking
from outlast.utils.processes.parent_death import die_with_parent
from outlast.utils.processes.process_handle import ProcessHandle
from outlast.utils.processes.process_state import CpuWaitTimer, state
from outlast.utils.processes.signals import block_stop_signals
from outlast.utils.processes.stack_dump import print_stacks_on_request, request_stacks


def watchdog_action(
    state: str, late_s: float, stuck_s: float, away: str = ""
) -> tuple[Literal["beat", "silent", "kill"], str]:
    """Decide whether the watchdog sends a heartbeat, stays silent or kills the trainer. Return that and the reason.

    Args:
        state: The state of the trainer's process, as in `/proc/PID/stat`.
        late_s: How long the trainer has run past its phase's deadline, or 0.
        stuck_s: The value of `late_s` above which the trainer counts as stuck.
        away: The trainer's reason why peers shouldn't wait for the group now. Empty if it takes part.
    """
    if state in ("T", "t"):
        return "silent", STOPPED
    if late_s > stuck_s:
        return "kill", f"the training process is stuck: it made no progress for {stuck_s:g} s more than expected"
    if late_s:
        return "silent", LATE
    return ("silent", away) if away else ("beat", "")


class _SharedState(ctypes.Structure):
    """Memory shared by the trainer and the watchdog. Each field has a single writer, except `over`."""

    _fields_: ClassVar = [
        ("until", ctypes.c_double),  # monotonic deadline of the current phase
        ("stuck", ctypes.c_double),  # seconds past the deadline after which the trainer is killed
        ("expected", ctypes.c_double),  # expected duration of the current phase
        ("in_microbatch", ctypes.c_bool),
        ("idle_limit", ctypes.c_double),  # the argument of `expect_progress`, or 0
        ("in_debugger", ctypes.c_bool),
        ("idle_place", ctypes.c_char * 1024),  # the argument of `note_idle_place`
        ("step", ctypes.c_int64),  # the last committed step; -1 to ignore the peers' progress
        ("compiled_until", ctypes.c_double),  # see `CompilationTracker`
        ("killed_after", ctypes.c_double),  # the longest microbatch for which this group has been killed
        ("record", ctypes.c_char * 8192),  # path of the file that records a kill
        ("beats", ctypes.c_uint64),  # heartbeats that the lighthouse acknowledged
        ("ready", ctypes.c_bool),  # the trainer is ready to take part as `name`
        ("name", ctypes.c_char * 200),
        ("over", ctypes.c_bool),  # the member `name` is leaving permanently; the watchdog clears it
        ("away", ctypes.c_char * 200),
        ("away_from", ctypes.c_double),  # monotonic
    ]


class Heartbeat:
    """The trainer's handle to its watchdog process, which sends heartbeats to the lighthouse and detects hangs.

    Args:
        address: The lighthouse's address.
        times: The job's timeouts.
        is_sender: Whether this rank sends the group's heartbeats. The other ranks' watchdogs only report that their
            trainer is stopped or overdue.
    """

    current: ClassVar["Heartbeat"]
    """This process's only `Heartbeat` instance."""

    def __init__(self, address: str, times: Timeouts, is_sender: bool) -> None:
        self._times = times
        self._is_sender = is_sender
        self._shared = _SharedState.from_buffer(mmap.mmap(-1, ctypes.sizeof(_SharedState)))
        self._shared.until = self._shared.stuck = math.inf
        self._wake = os.eventfd(0)
        trainer = os.getpid()
        with block_stop_signals():
            self._pid = forking.fork()
            if not self._pid:
                try:
                    die_with_parent(trainer)
                    _detach({self._wake})
                    _Watchdog(trainer, self._shared, self._wake, times).run(
                        LighthouseClient(address, job_token()), is_sender
                    )
                finally:
                    os._exit(1)
        print_stacks_on_request()
        self._compilations = CompilationTracker(partial(setattr, self._shared, "compiled_until"))

    @property
    def beats(self) -> int:
        """The number of heartbeats that the lighthouse has acknowledged."""
        return self._shared.beats

    def start(self, name: str) -> None:
        """Start sending heartbeats to the lighthouse under the replica group name `name`."""
        self.wait_beats(1, 2 * self._times.heartbeat, lambda: not self._shared.over)  # or it would leave by that name
        self._shared.name = name.encode()
        self._shared.ready = True
        os.eventfd_write(self._wake, 1)

    def stop(self, reason: str = "exited") -> None:
        """Report that this member has left permanently, so that peers stop waiting for it.

        The watchdog then idles until the program's next training, because forking another would be unsafe by then.
        """
        shared = self._shared
        until = time.monotonic() + 2 * self._times.heartbeat
        if not (self._pid and shared.ready):
            return
        shared.away = reason.encode()[:199]
        shared.ready = False
        shared.over = True
        os.eventfd_write(self._wake, 1)
        while shared.over and not self._has_exited() and time.monotonic() < until:
            time.sleep(0.002)
        shared.away = b""

    @contextmanager
    def phase(self, seconds: float, stuck: float = math.inf) -> Iterator[None]:
        """Expect the enclosed block to take at most `seconds`; kill the trainer if it overruns by `stuck` seconds.

        Outside any phase, `times.phase` applies.

        Raises:
            StorageError: The watchdog process has exited.
        """
        if self._pid and self._has_exited():
            raise StorageError("this group's heartbeat process has exited unexpectedly; restart the group")
        self.expect(seconds, stuck)
        try:
            yield
        finally:
            self.expect(self._times.phase, math.inf)

    def set_kill_record(self, path: Path, killed_after_s: float) -> None:
        """Set the file in which the watchdog records killing a hung microbatch, and the longest such hang so far."""
        self._shared.record = os.fsencode(path)
        self._shared.killed_after = killed_after_s

    @contextmanager
    def microbatch(self, expected_s: float, step: int | None = None) -> Iterator[None]:
        """Watch a microbatch, including any phases nested in it, and kill the trainer if it hangs.

        Args:
            expected_s: The time after which peers stop waiting for this group.
            step: The last committed step, if a peer that passes it is evidence of a hang.

        Raises:
            StorageError: The watchdog process has exited.
        """
        shared = self._shared
        self._compilations.reset()
        with self.phase(min(expected_s, hang_limits.hang_timeout(self._times, shared.killed_after))):
            shared.step = -1 if step is None else step
            shared.in_microbatch = True
            try:
                yield
            finally:
                shared.in_microbatch = False

    def expect(self, seconds: float, stuck: float) -> None:
        """Tell the watchdog to expect progress within `seconds`, and to kill the trainer if it is `stuck` s late."""
        shared = self._shared
        if shared.in_microbatch:
            seconds = min(seconds, hang_limits.hang_timeout(self._times, shared.killed_after))
        shared.until = math.inf  # so that a mix of old and new limits never looks stuck
        shared.expected = seconds
        shared.stuck = stuck
        shared.step = -1
        shared.until = time.monotonic() + seconds

    def expect_progress(self, limit_s: float | None) -> None:
        """Have the trainer killed as hung unless it calls this again within `limit_s`. None lifts the deadline."""
        self._compilations.watch_dynamo()
        self._shared.idle_limit = limit_s or 0.0
        self._shared.idle_place = b""
        # The watchdog counts the second half itself, and leaves out the time for which the trainer is stopped.
        self.expect(limit_s / 2 if limit_s else math.inf, math.inf)

    def note_idle_place(self, place: str) -> None:
        """Tell the watchdog in which line the script shows no progress, for the message of a kill."""
        self._shared.idle_place = os.fsencode(place)[-1023:]

    def has_compiled(self, since: float) -> bool:
        """Return whether the trainer has compiled anything after a monotonic time."""
        return self._shared.compiled_until > since

    @property
    def is_in_debugger(self) -> bool:
        """Whether the trainer waits at a debugger's prompt, which the watchdog treats like SIGSTOP."""
        return self._shared.in_debugger

    @is_in_debugger.setter
    def is_in_debugger(self, value: bool) -> None:
        self._shared.in_debugger = value

    @contextmanager
    def away(self, reason: str, after_s: float = 0.0) -> Iterator[None]:
        """Let peers continue without this group once the block has run for `after_s`. Hang detection stays active."""
        self._shared.away_from = since = time.monotonic() + after_s
        self._shared.away = reason.encode()[:199]
        os.eventfd_write(self._wake, 1)
        try:
            yield
        finally:
            self._shared.away = b""
            os.eventfd_write(self._wake, 1)
            if self._is_sender and time.monotonic() > since:  # so that no absence report follows the next request
                self.wait_beats(1, self._times.heartbeat, lambda: False)

    def wait_beats(self, count: int, seconds: float, enough: Callable[[], bool]) -> bool:
        """Wait for `count` more acknowledged heartbeats, or until `enough()` is true. Return False on timeout."""
        until = time.monotonic() + seconds
        goal = self.beats + count
        while self.beats < goal and not enough():
            if time.monotonic() > until:
                return False
            time.sleep(self._times.heartbeat_interval / 20)
        return True

    def _has_exited(self) -> bool:
        """Return whether the watchdog process has exited, and reap it if so."""
        if os.waitpid(self._pid, os.WNOHANG)[0]:
            self._pid = 0
        return not self._pid


def _detach(keep: set[int]) -> None:
    """Close everything that the watchdog inherited from the trainer, except stderr and the descriptors in `keep`."""
    gc.disable()  # a collection would touch, and so copy, all shared pages
    with contextlib.suppress(OSError):
        Path("/proc/self/comm").write_text("outlast pulse")
    null = os.open(os.devnull, os.O_RDWR)
    for fd in map(int, os.listdir("/proc/self/fd")):
        if fd < 2:
            os.dup2(null, fd)
        elif fd > 2 and fd not in keep:
            with contextlib.suppress(OSError):  # the descriptor of the listing is already closed
                os.close(fd)


class _Watchdog:
    """The main loop of the watchdog process."""

    def __init__(self, trainer: int, shared: _SharedState, wake: int, times: Timeouts) -> None:
        self._trainer = trainer
        self._starved = CpuWaitTimer(trainer)
        self._process = ProcessHandle(trainer)
        self._shared = shared
        self._wake = wake
        self._times = times
        self._until = 0.0
        self._paused_s = 0.0
        self._tracking_starvation = False
        self._peers: hang_limits.PeerProgress | None = None
        self._compiled_s = 0.0
        """How far into the overdue microbatch any rank last compiled."""
        self._reported_until = 0.0
        """The time until which this rank has reported its own compilations."""

    def _is_late(self, paused_s: float) -> bool:
        """Return whether the trainer is past its deadline although it was able to run. Call it once per heartbeat.

        Time spent waiting for a CPU doesn't count, nor does time during which the entire host was paused.

        Args:
            paused_s: How long this process overslept since the last call.
        """
        now = time.monotonic()
        until = self._shared.until
        if until != self._until:
            self._until = until
            self._paused_s = paused_s
            self._tracking_starvation = False
            return False
        self._paused_s += paused_s
        if not self._tracking_starvation:  # deferred, because most phases are short and inspecting every thread is slow
            self._starved.start()
            self._tracking_starvation = True
        return now > until + self._paused_s and now > until + self._paused_s + self._starved.seconds()

    def _check_microbatch(self, client: LighthouseClient, late_s: float) -> None:
        """Kill the trainer if its overdue microbatch counts as hung."""
        shared = self._shared
        until = self._until
        expected_s = shared.expected
        step = shared.step
        elapsed_s = expected_s + late_s
        if step >= 0 and self._times.early_kill:
            now = time.monotonic()
            peer_step = None
            is_compiling = shared.compiled_until > self._reported_until
            self._reported_until = now
            cause = COMPILING if is_compiling else LATE
            with contextlib.suppress(LighthouseError):
                peer_step, group_compiles = client.report_overdue(shared.name.decode(), cause, self._times.heartbeat)
                is_compiling |= group_compiles  # this rank may be waiting for the one that does
            self._compiled_s = elapsed_s if is_compiling else self._compiled_s
            self._peers = (self._peers or hang_limits.PeerProgress(step, expected_s)).observe(elapsed_s, peer_step)
        reason = hang_limits.hang_reason(
            elapsed_s, expected_s, self._peers, self._times, shared.killed_after, self._compiled_s
        )
        if reason and shared.until == until:  # otherwise the microbatch has just ended
            self._kill(
                f"{reason}, so this group is killed as hung, to be restarted {self._record_kill(elapsed_s)}. "
                f"If microbatches can take this long, raise {hang_limits.SETTING}"
            )

    def _check_progress(self, late_s: float) -> None:
        """Kill a trainer that has gone past the limit of `Heartbeat.expect_progress`."""
        limit_s = self._shared.idle_limit
        if limit_s and late_s > limit_s / 2 and self._shared.until == self._until:
            place = f" at {os.fsdecode(self._shared.idle_place)}" if self._shared.idle_place else ""
            self._kill(
                f"the script has shown no progress for {limit_s:.0f} s{place}, so it is killed as hung, to be "
                f"restarted {self._record_kill(limit_s)}. Its stacks are above. If it was only slow, raise "
                f"{hang_limits.SETTING}"
            )

    def _record_kill(self, elapsed_s: float) -> str:
        """Record that a hung microbatch is being killed, and describe the time limit that applies after the restart."""
        path = Path(os.fsdecode(self._shared.record))
        try:  # a stalled disk may be the cause of the hang
            run_with_timeout(lambda: hang_limits.record_kill(path, elapsed_s), self._times.exchange)
        except OSError as e:
            return f"with the same limit, because {path} can't be written ({e.strerror or e})"
        return f"with a limit of at least {hang_limits.GROWTH * elapsed_s:.0f} s"

    def _kill(self, message: str) -> None:
        request_stacks(self._process.send_signal)  # first, because the launcher reads the cause from the last line
        with contextlib.suppress(OSError):
            os.write(2, os.fsencode(f"outlast: {hang_limits.KILLED_BY_WATCHDOG}{message}\n"))
        self._process.send_signal(signal.SIGKILL)
        signal.pause()  # this process dies with its parent

    def run(self, client: LighthouseClient, is_sender: bool) -> NoReturn:
        """Send heartbeats and watch the trainer while it takes part in a training."""
        shared = self._shared
        beat = self._times.heartbeat_interval
        late_s = 0.0
        reported = ""
        checked_at = time.monotonic()
        supports_leave = True  # torchft's lighthouse has no leave call; there the watchdog just goes silent
        peer_has_state = False  # whether a live peer is known to have the state

        def leave(reason: str, gone: bool) -> bool:
            nonlocal supports_leave, peer_has_state
            peer_has_state = False
            try:
                if supports_leave:
                    peer_has_state = client.leave(shared.name.decode(), reason, gone, self._times.heartbeat)
            except UnknownCallError:
                supports_leave = False
            except LighthouseError:
                return False
            return True

        while True:
            slept = time.monotonic()
            woken, _, _ = select.select([self._wake], [], [], beat)
            paused_s = max(0.0, time.monotonic() - slept - 2 * beat)
            if woken:
                os.eventfd_read(self._wake)
            if shared.over:
                if is_sender:
                    leave(shared.away.decode(errors="replace"), gone=True)
                shared.over = False
                late_s = 0.0
                reported = ""
            if not (shared.ready or shared.idle_limit):
                checked_at = time.monotonic()
                continue
            stuck = shared.stuck  # read before `until`, so an expired deadline never meets a newer, shorter limit
            trainer = "t" if shared.in_debugger else state(self._trainer)
            previous, checked_at = checked_at, time.monotonic()
            if not self._is_late(paused_s):
                late_s = 0.0
                self._peers = None
                self._compiled_s = 0.0
            elif trainer not in ("T", "t"):
                # Capped at one interval and two calls, so that a pause of the trainer or the host doesn't count as
                # stuck.
                late_s += min(checked_at - previous, beat + 2 * self._times.heartbeat)
                if shared.in_microbatch:
                    self._check_microbatch(client, late_s)
                self._check_progress(late_s)
            if not shared.ready:
                continue
            reason = shared.away.partition(b"\0")[0]  # the trainer may have cleared it while it was being read
            away = reason.decode(errors="replace") if time.monotonic() > shared.away_from else ""
            if late_s > stuck:
                leave(LATE, gone=False)  # once more, to learn whether a peer has the state
                stuck += 0.0 if peer_has_state else self._times.phase
            action, cause = watchdog_action(trainer, late_s, stuck, away)
            if action == "kill":
                self._kill(f"{cause}; killing it so that it can be restarted")
            elif action == "silent":
                # Ranks other than the sender repeat the report, because the sender's heartbeats cancel it. The sender
                # repeats a planned absence, which shows that the group is alive.
                if (cause != reported or cause == away or not is_sender) and leave(cause, gone=False):
                    reported = cause
            elif is_sender:
                reported = ""
                with contextlib.suppress(LighthouseError):  # it may be restarting; the trainer will notice
                    client.heartbeat(shared.name.decode(), self._times.heartbeat)
                    shared.beats += 1
