"""Time limits after which a slow microbatch counts as hung, and the kill records that raise them. Imports no torch.

A slow microbatch and a hung one look alike from outside, so the limit depends on what the other groups do meanwhile.
Each kill leaves a file in the run directory, which survives restarts of the group and of the lighthouse:

    RUN/hangs/gN.INCARNATION.RANK.json    {"seconds": how long the microbatch had run}
"""

import contextlib
import json
from dataclasses import dataclass, replace
from pathlib import Path

from outlast.config.timeouts import Timeouts
from outlast.utils.files import bounded_json

SETTING = "fault_tolerance.microbatch_timeout_ms"
GROWTH = 2.0
"""The factor by which a microbatch's time limit grows after its group was killed as hung."""
SLOWDOWN = 2.0
"""The factor by which a group may be slower than a peer on the same microbatch before it counts as hung."""
MIN_IDLE_S = 600.0
"""The least time for which a script with its own loops may show no progress, unless the user sets another."""
GAP_FACTOR = 4.0
"""How many times longer than its longest gap so far such a script may show none."""
MAX_RECORD_S = 1e8
"""The longest plausible duration in a kill record (three years). Larger ones would overflow collectives' timeouts."""
KILLED_BY_WATCHDOG = "watchdog: "
"""Begins the last line of a rank that its watchdog kills, by which the launcher recognizes that kill."""


@dataclass(frozen=True)
class PeerProgress:
    """The other groups' progress while this group's microbatch is overdue, which helps to tell slow from hung.

    Times count from the start of the microbatch.

    Attributes:
        step: The highest step seen. Initially this group's own.
        committed_at_s: When `step` last rose. Initially when this group became overdue.
        longest_step_s: The longest wait for a commit so far, or None if no peer has committed.
        alive_since_s: Since when a peer at `step` has been sending heartbeats, or None if none does now.
    """

    step: int
    committed_at_s: float
    longest_step_s: float | None = None
    alive_since_s: float | None = None

    def observe(self, elapsed_s: float, peer_step: int | None) -> "PeerProgress":
        """Return a copy updated with `peer_step`, the step of the most advanced live peer (None if there is none)."""
        if peer_step is None or peer_step < self.step:
            return replace(self, alive_since_s=None)
        alive_since_s = elapsed_s if self.alive_since_s is None else self.alive_since_s
        if peer_step == self.step:
            return replace(self, alive_since_s=alive_since_s)
        longest_step_s = max(self.longest_step_s or 0.0, elapsed_s - self.committed_at_s)
        return PeerProgress(peer_step, elapsed_s, longest_step_s, alive_since_s)


def hang_timeout(times: Timeouts, killed_after_s: float) -> float:
    """Return the seconds after which a microbatch counts as hung, regardless of the other groups' progress.

    Args:
        times: The job's timeouts.
        killed_after_s: The longest microbatch for which this group has been killed, or 0.
    """
    return max(times.microbatch, GROWTH * killed_after_s)


def idle_limit(given_ms: int | None, longest_gap_s: float, killed_after_s: float) -> float:
    """Return the seconds without progress after which a script with its own loops counts as hung.

    Args:
        given_ms: The user's value of `SETTING`, if any.
        longest_gap_s: The longest time without progress that has ended by itself.
        killed_after_s: The longest such time for which the group has been killed, or 0.
    """
    least_s = given_ms / 1000 if given_ms else MIN_IDLE_S
    return max(least_s, GAP_FACTOR * longest_gap_s, GROWTH * killed_after_s)


def hang_reason(
    elapsed_s: float,
    expected_s: float,
    peers: PeerProgress | None,
    times: Timeouts,
    killed_after_s: float,
    compiled_s: float = 0.0,
) -> str:
    """Return why the group should be killed now, or "" if its microbatch may just be slow.

    Args:
        elapsed_s: How long the microbatch has run.
        expected_s: The time after which the group became overdue and the peers stopped waiting for it.
        peers: The peers' progress since then, or None if it is no evidence about this wait.
        times: The job's timeouts.
        killed_after_s: The longest microbatch for which this group has been killed, or 0.
        compiled_s: The last moment in the microbatch at which a rank of the group was compiling, or 0.
    """
    stalled = f"a microbatch has run for {elapsed_s:.0f} s"
    if elapsed_s > hang_timeout(times, killed_after_s):
        return stalled
    if not times.early_kill or elapsed_s <= GROWTH * killed_after_s or not peers or peers.alive_since_s is None:
        return ""
    # Inductor tunes new kernels when they first run, without announcing it, so that gets as long as compiling took.
    if compiled_s and elapsed_s <= 2 * compiled_s + times.exchange:
        return ""
    if peers.longest_step_s is not None:
        # The step in progress counts too: the peer may have reached the same slow microbatch only now.
        step_s = max(peers.longest_step_s, elapsed_s - peers.committed_at_s)
        if elapsed_s - expected_s > max(times.exchange, SLOWDOWN * step_s):
            return f"{stalled} while another group took over its work"
    # A peer that may not commit alone (min_replica_size) proves nothing, but it waits, and a kill loses no state.
    if elapsed_s - max(peers.alive_since_s, peers.committed_at_s) > 2 * times.phase:
        return f"{stalled} while another group holds the training state"
    return ""


def record_path(run_dir: Path, member: str, rank: int) -> Path:
    """Return the file that records that a rank of the group `member` (such as `g0:c13c72ec`) was killed as hung."""
    return run_dir / "hangs" / f"{member.replace(':', '.')}.{rank}.json"


def record_kill(path: Path, elapsed_s: float) -> None:
    """Record that a rank is being killed as hung, after its microbatch ran for `elapsed_s`.

    Raises:
        OSError: The file can't be written.
    """
    path.parent.mkdir(exist_ok=True)
    path.write_text(json.dumps({"seconds": elapsed_s}))


def longest_killed_s(run_dir: Path, name: str) -> float:
    """Return the longest time that a microbatch had run when a group was killed as hung, or 0 if it never was.

    `name` is a group (`g0`), or one start of it (`g0:c13c72ec`).
    """
    longest_s = 0.0
    with contextlib.suppress(OSError):
        for path in (run_dir / "hangs").glob(f"{name.replace(':', '.')}.*.json"):
            # another rank's kill may have truncated it
            with contextlib.suppress(OSError, ValueError, TypeError, KeyError):
                seconds = float(bounded_json.load(path)["seconds"])
                longest_s = max(longest_s, seconds if seconds < MAX_RECORD_S else 0.0)
    return longest_s
