"""Chooses, stores and reports the shares of a run with float accumulation; see `gradients/float/shares.py`."""

from collections.abc import Callable, Mapping
from typing import Any

from outlast.config import Settings
from outlast.core.engine.workload import Workload
from outlast.core.events import EventLog, kinds
from outlast.core.gradients.float.shares import Shares, divide
from outlast.core.gradients.interface import Accumulator
from outlast.core.launcher import Launcher
from outlast.core.parallel import Ranks
from outlast.errors import ConfigError
from outlast.utils.batch_multiplier import data_parallel
from outlast.utils.messages.startup_notices import StartupNotice


class ShareSetup:
    """Keeps the accumulator's shares equal to the run's, which are fixed when the run is created.

    It does nothing with exact accumulation or in semi-synchronous training.

    Args:
        config: The run's settings.
        launcher: Knows the shares of a replay, and whether other hosts add groups.
        workload: Has the accumulator.
        ranks: The ranks of this group.
        events: This process's event log.
        log: Logs a line.
    """

    def __init__(
        self,
        config: Settings,
        launcher: Launcher,
        workload: Workload,
        ranks: Ranks,
        events: EventLog,
        log: Callable[[str], None],
    ) -> None:
        ft = config.fault_tolerance
        accumulator = workload.accumulator
        _check_codec(config, accumulator)
        self._workload = workload
        self._event_log = events
        self._log = log
        self._has_peers = ft.enable
        self._is_used = config.training.accumulation == "float" and not ft.semi_sync_method
        self._per_term = ranks.size if accumulator.divides_microbatches else 1
        self._has_started = False
        self._is_mixed = ft.mixed_hardware
        self._keeps_whole = False
        self._checks_all = workload.recheck_rate() >= 1  # a microbatch can be hashed only if `p.grad` has no other
        self._initial, self._obstacle = self._choose(ft.groups, launcher) if self._is_used else (None, "")
        accumulator.shares = self._initial
        accumulator.adds_separately = self._checks_all
        accumulator.allows_pieces = ft.enable  # without peers, a trainer may choose the order of its microbatches

    def _choose(self, groups: int, launcher: Launcher) -> tuple[Shares | None, str]:
        """Return the shares of a new run, or why it has none."""
        microbatches = self._workload.spec.microbatches
        per_term = self._per_term
        if self._is_mixed:  # which has a notice of its own
            return None, ""
        if recorded := launcher.shares:
            count = recorded[0] * recorded[1]
        elif not (count := data_parallel()):
            if launcher.has_unknown_groups:
                return None, "the number of groups isn't known"
            count = max(min(groups, microbatches // per_term), 1) * per_term
        elif count % per_term:  # the launcher can't know whether a script has a mesh
            raise ConfigError(f"--data-parallel {count}: expected a multiple of {per_term}, the ranks per group")
        shares = divide(microbatches, count, per_term)
        processes = f"{count} processes" if count % per_term == 0 else f"groups of {per_term} ranks"
        return shares, "" if shares else f"a step's {microbatches} microbatches don't divide evenly among {processes}"

    @property
    def counts(self) -> list[int] | None:
        """The numbers of terms and of shares per term, if they are fixed."""
        return shares.counts if (shares := self._workload.accumulator.shares) else None

    @property
    def max_groups(self) -> int:
        """The number of groups that can get work in a step: one for each microbatch, unless terms must stay whole."""
        accumulator = self._workload.accumulator
        may_split = accumulator.piece_bytes is not None and not self._keeps_whole
        return accumulator.shares.terms if accumulator.shares and not may_split else accumulator.num_microbatches

    def event_fields(self) -> kinds.ShareFields:
        """Return `counts` and `max_groups` as events record them, or nothing if the run has no fixed shares."""
        return {"shares": counts, "max_groups": self.max_groups} if (counts := self.counts) else {}

    def keep_whole(self) -> None:
        """Record in the event log that the program's shares have turned out not to be divisible between groups."""
        self._keeps_whole = True
        self._event_log.emit("shares", **self.event_fields())

    def on_start(self) -> None:
        """Log a notice if the run has no shares, although faults can move its microbatches."""
        self._has_started = True
        if self._obstacle and self._has_peers and not self.counts:
            message = (
                f"notice: faults can change the rounding of this run's float accumulation, because {self._obstacle}; a "
                "new run with --data-parallel is reproducible"
            )
            self._log(StartupNotice("no_shares", message))

    def metadata(self) -> dict[str, Any]:
        """Return the shares as JSON, for checkpoints and recovering peers."""
        accumulator = self._workload.accumulator
        return {"shares": self.counts, "adds_separately": accumulator.adds_separately} if self._is_used else {}

    def load_metadata(self, metadata: Mapping[str, Any]) -> None:
        """Adopt the shares of a checkpoint or a peer, as far as they fit this group."""
        if not self._is_used:
            return
        accumulator = self._workload.accumulator
        stored = metadata.get("shares")
        before = self.counts
        accumulator.adds_separately = self._checks_all or metadata.get("adds_separately", False)
        if not stored or self._is_mixed:
            accumulator.shares = None
            self._obstacle = self._obstacle or ("" if self._is_mixed else "the run began without a fixed order")
        else:
            microbatches = self._workload.spec.microbatches
            count = stored[0] * stored[1]
            accumulator.shares = divide(microbatches, count, self._per_term) or self._initial
            if self.counts and self.counts != stored:
                message = (
                    f"notice: from now on, gradients are added as by {_describe(self.counts)} instead of "
                    f"{_describe(stored)}, so rounding differs"
                )
                self._log(StartupNotice("other_shares", message))
        if self._has_started and self.counts != before:
            self._event_log.emit("shares", **(self.event_fields() or kinds.ShareFields(shares=None)))
            self.on_start()


def _check_codec(config: Settings, accumulator: Accumulator) -> None:
    """Reject a codec that the accumulator doesn't apply. The launcher can't, because a script may pass `exact=`."""
    codec = config.gradient_codec
    if not codec or codec == accumulator.codec:
        return
    if config.training.accumulation == "exact":
        raise ConfigError(
            f"fault_tolerance.codec = {codec!r} with exact accumulation: expected float accumulation; launch with "
            "--training.accumulation=float, or remove the codec"
        )
    raise ConfigError(
        f"fault_tolerance.codec = {codec!r}, but the trainer's own accumulator doesn't use it; call "
        "super().make_sums, or remove the codec"
    )


def _describe(counts: list[int]) -> str:
    return f"{counts[0]} x {counts[1]} (groups x ranks)"
