"""Warnings about what a quorum reveals: a duplicate replica id, repeated steps, and slow steps."""

import math
from collections.abc import Callable, Sequence
from statistics import median_low

from outlast.config import FaultToleranceSettings
from outlast.core.replication.protocol.decisions import Attempt
from outlast.core.replication.transport.cross_group import CrossGroupTransport
from outlast.utils.host.sockets import interfaces, is_global, is_loopback

TIMED_STEPS = 20
MIN_SLOW_EXCHANGE_US = 50_000
"""A shorter exchange consists mostly of latency, which no setting removes."""
MISSING_S = 30.0
"""For how much training time groups must be missing before a notice. A restart takes less."""


def slow_exchange_notice(
    exchange_us: int,
    step_us: int,
    ft: FaultToleranceSettings,
    has_gpus: bool,
    links: int,
    is_limited_by_encryption: bool = False,
    can_round: bool = False,
) -> str:
    """Return a notice if exchanging gradients takes over a tenth of a step and a setting may help, or else "".

    `has_gpus` is whether each group has its own, and `links` counts this host's network interfaces, 0 on loopback.
    `can_round` is whether the run's kind of accumulation allows a codec.
    """
    if exchange_us <= max(step_us / 10, MIN_SLOW_EXCHANGE_US) or not (has_gpus or links):
        return ""
    is_private = not (ft.public_address or is_global(ft.host))  # NCCL authenticates nobody, and can't use mapped ports
    remedies = {
        "--fault_tolerance.encrypt=false on all hosts if their network is private": (
            is_private and is_limited_by_encryption
        ),
        "--fault_tolerance.process_group=nccl": is_private and has_gpus and ft.process_group == "gloo",
        "NCCL_DEBUG=INFO to see which network NCCL uses": ft.process_group == "nccl",
        "a list in --fault_tolerance.interface if a host has several ranks": (
            not ft.public_address and ft.process_group == "gloo" and links > 1 and "," not in ft.interface
        ),
        "a new run with --fault_tolerance.codec=bf16 or int8": can_round and not ft.codec and exchange_us > step_us / 2,
        "a new run with a larger batch or --fault_tolerance.semi_sync_method=diloco": True,
    }
    return (
        f"notice: exchanging gradients between groups takes {exchange_us / 1e6:.2f} s of a {step_us / 1e6:.2f} s "
        f"step; to shorten it, try {', or '.join(text for text, fits in remedies.items() if fits)}"
    )


def missing_groups_notice(groups: int, microbatches: int, all_groups: int, usual: int, moves_terms: bool) -> str:
    """Return a notice if missing groups cost clearly more than their share of the throughput, or else "".

    The microbatches are the most that one process computes in a step: now, and while all groups were present.
    Smaller ones don't help a run that `moves_terms` only whole.
    """
    if groups >= all_groups or usual >= 0.85 * microbatches * groups / all_groups:
        return ""
    cause = "moves whole shares between groups" if moves_terms else "has a fixed batch"
    remedy = "" if moves_terms else "use more and smaller microbatches in a new run; "
    return (
        f"notice: {groups} of {all_groups} groups are training at {usual / microbatches:.0%} of the usual speed, "
        f"because this run {cause}, and a process computes {microbatches} microbatches instead of {usual}: {remedy}see "
        "'Any number of hosts' in `outlast docs operations`"
    )


class QuorumWarnings:
    """Warns, once each, of a shared replica id, repeated steps, a slow exchange and missing groups.

    Args:
        name: This group's member name, `g{replica id}:{incarnation}`.
        log: Logs a line.
    """

    def __init__(
        self, name: str, log: Callable[[str], None], committed_step: int = 0, lighthouse_step: int = 0
    ) -> None:
        self.committed_step = committed_step
        """The highest committed step in the run directory's events when this process started."""
        self.lighthouse_step = lighthouse_step
        """The highest step that the lighthouse had seen when this process started, possibly from an earlier run."""
        self._name = name
        self._log = log
        self._warned_of_duplicate = self.warned_of_exchange = False
        self._exchanges_us = list[int]()
        self._usual = (0, 0)
        """The most groups that have trained together, and their microbatches per process."""
        self._missing_s = 0.0
        """The time without those groups."""
        self._left_out = set[str]()

    def inspect_absence(self, plan: Attempt, microbatches: int, moves_terms: bool = False) -> None:
        """Record the most microbatches that a process has in a step, and explain once why missing groups slow it."""
        left_out = {absence.name for absence in plan.left_out}
        is_on_purpose = not left_out <= self._left_out  # such a group isn't missing, and has its own warning
        self._left_out = (self._left_out | left_out) - set(plan.active)
        if is_on_purpose or len(plan.active) >= self._usual[0]:
            self._usual = (len(plan.active), microbatches)
            self._missing_s = min(self._missing_s, 0.0)
        self._missing_s += plan.step_us / 1e6 * (len(plan.active) < self._usual[0])
        if self._missing_s > MISSING_S and (
            text := missing_groups_notice(len(plan.active), microbatches, *self._usual, moves_terms)
        ):
            self._missing_s = -math.inf
            if plan.active[0] == self._name:
                self._log(text)

    def inspect_exchange(
        self,
        plan: Attempt,
        ft: FaultToleranceSettings,
        is_on_gpu: bool,
        transport: CrossGroupTransport | None = None,
        can_round: bool = False,
    ) -> None:
        """Record the time of the last exchange, and log a notice on the first group if several were long."""
        if plan.connect:  # so that all members have the same times
            self._exchanges_us.clear()
        elif plan.exchange_us:
            self._exchanges_us.append(plan.exchange_us)
        if len(self._exchanges_us) == TIMED_STEPS:
            exchange_us, self._exchanges_us = median_low(self._exchanges_us), []
            has_gpus = is_on_gpu and len({*plan.machines.values()}) == len(plan.machines)
            links = 0 if is_loopback(ft.host) else len(interfaces().keys() - {"lo"})
            is_limited_by_encryption = transport is not None and transport.is_limited_by_encryption()
            if text := slow_exchange_notice(
                exchange_us, plan.step_us, ft, has_gpus, links, is_limited_by_encryption, can_round
            ):
                self.warned_of_exchange = True
                if plan.active[0] == self._name:
                    self._log(text)

    def inspect(self, active: Sequence[str], step: int) -> None:
        """Log any warning that applies when the groups in `active` continue training from `step`."""
        group = self._name.partition(":")[0]
        twins = [name for name in active if name != self._name and name.partition(":")[0] == group]
        if twins and not self._warned_of_duplicate:
            self._warned_of_duplicate = True
            self._log(
                f"warning: {twins[0]} also has fault_tolerance.replica_id = {group[1:]}. Both take part, but logs and "
                "fault reports can't tell them apart; give each group its own id"
            )
        if step < self.committed_step and active[0] == self._name:
            self._log(
                f"no live group or checkpoint here has step {self.committed_step}: recomputing from step {step + 1}"
            )
        elif not step and self.lighthouse_step > 1 and active[0] == self._name:
            self._log(
                f"warning: starting from step 1, although groups that have left reached step {self.lighthouse_step} "
                "at this lighthouse. To continue their run, stop this group and restart it with their run directory "
                "or checkpoint store"
            )
        self.committed_step = self.lighthouse_step = 0
