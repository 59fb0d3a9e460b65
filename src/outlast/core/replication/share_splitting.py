"""What a group finds out about splitting its program's shares, for the decision in `protocol/division/splitting.py`."""

import math
import time
from collections.abc import Callable, Iterator

from outlast.core.engine.microbatch_schedule import MicrobatchSchedule
from outlast.core.engine.share_setup import ShareSetup
from outlast.core.engine.step_plan import StepPlan
from outlast.core.engine.tasks import Task, TaskKind
from outlast.core.engine.workload import Workload
from outlast.core.gradients.exchange.link_meter import LinkMeter, Packing
from outlast.core.gradients.exchange.microbatch_stats import TOKENS
from outlast.core.replication.protocol.decisions import Attempt
from outlast.core.replication.protocol.division.piece_costs import SplitInfo
from outlast.core.replication.protocol.division.splitting import SplitLimit
from outlast.core.replication.protocol.effects import Compute
from outlast.utils.host.memory import available_memory
from outlast.utils.messages.startup_notices import StartupNotice

PIECE_LATENCY_US = 1000
"""The cost of a piece that doesn't depend on its size."""
COPY_RATE = 2e9
"""Bytes per second at which a piece is copied to new pages of host memory, before the all-reduce."""
MEMORY_FRACTION = 0.25
"""How much of the available host memory a group's pieces may take. Other groups may share the host."""
MEMORY_INTERVAL_S = 60.0
"""How often the available memory is read, which takes about a millisecond."""
IDLE_STEPS = 10
"""For how many steps in a row a group must be idle before a notice. By then, the link has been measured."""

HAS_HOOKS = "a parameter has a post-accumulate-grad hook"
IS_UNCHECKED = "check=False or deterministic=False has turned off the check of microbatches"
DEPENDS_ON_ORDER = "a microbatch had another loss when it was also computed without the one before it"


def idle_group_notice(limit: SplitLimit) -> str:
    """Return the notice that a group gets no work because of this limit."""
    if limit is SplitLimit.LINK:
        cause = "take longer to send than the group would save"
        remedy = "a faster link"
    else:
        cause = f"take more than {MEMORY_FRACTION:.0%} of a host's available memory"
        remedy = "more host memory"
    return (
        f"notice: a group is idle, because the gradients of single microbatches would {cause}: keep it as a spare, "
        f"use {remedy}, or raise --data-parallel in a new run; see 'Any number of hosts' in `outlast docs operations`"
    )


class ShareSplitting:
    """Reports whether this group can compute pieces of shares, and at what cost.

    Args:
        workload: The program's workload.
        schedule: Identifies the validation microbatches.
        shares: Records that the shares must stay whole.
        log: Logs a line for this group.
        sends_early: Whether the transport can send pieces while the next ones are computed, which NCCL can't.
        packing: Packs this rank's messages, if anything does.

    Attributes:
        meter: Measures how fast gradients reach the peers.
    """

    def __init__(
        self,
        workload: Workload,
        schedule: MicrobatchSchedule,
        shares: ShareSetup,
        log: Callable[[str], None],
        sends_early: bool = True,
        packing: Packing | None = None,
    ) -> None:
        self._sends_early = sends_early
        self._workload = workload
        self._schedule = schedule
        self._shares = shares
        self._log = log
        self._obstacle = ""
        self._has_logged = False
        self.meter = LinkMeter(packing)
        self._members = set[str]()
        self._idle_steps = 0
        self._has_logged_idle = False
        self._has_trained = self._has_attempted = False
        self._is_checked = not workload.spec.is_user_program  # a trainer's microbatch gets only its samples
        self._loss_out_of_order: tuple[int, float] | None = None
        """The index and the loss of a microbatch that was computed before its predecessor, until they are compared."""
        self._memory_bytes = 0
        self._memory_read_at = -math.inf

    def describe(self) -> SplitInfo | None:
        """Return this group's report for a quorum."""
        workload = self._workload
        if (num_bytes := workload.accumulator.piece_bytes) is None:
            return None
        if not workload.has_independent_microbatches:
            self.reject(IS_UNCHECKED)
        if any(p._post_accumulate_grad_hooks for p in workload.accumulator.params):
            self.reject(HAS_HOOKS)
        if time.monotonic() > self._memory_read_at + MEMORY_INTERVAL_S:
            self._memory_bytes = available_memory()
            self._memory_read_at = time.monotonic()
        sending_us = round(1e6 * num_bytes / self.meter.piece_rate)
        return SplitInfo(
            piece_us=PIECE_LATENCY_US + round(1e6 * num_bytes / COPY_RATE) + sending_us,
            max_pieces=int(MEMORY_FRACTION * self._memory_bytes / max(num_bytes, 1)),
            is_checked=self._is_checked,
            obstacle=self._obstacle,
            overlap_us=max(1, sending_us) if self._sends_early else 0,
            term_saving_us=sending_us - round(1e6 * workload.accumulator.term_bytes / self.meter.rate),
        )

    def reject(self, obstacle: str) -> None:
        """Keep the shares whole from now on, for this reason unless there is one already."""
        self._obstacle = self._obstacle or obstacle

    def on_plan(self, plan: Attempt) -> None:
        """Adopt what the peers have found out. Log once why shares stay whole, if that costs time."""
        self._is_checked |= plan.is_split
        if plan.split_obstacle and not self._has_logged:
            self._has_logged = True
            self.reject(plan.split_obstacle)
            message = (
                "notice: steps could be faster, but groups can't divide a share's microbatches, because "
                f"{plan.split_obstacle}; see 'Any number of hosts' in `outlast docs operations`"
            )
            self._log(StartupNotice("whole_shares", message))
            self._shares.keep_whole()
        if self._members - plan.assignment.keys():
            self.meter.expire()
        self._members = set(plan.assignment)
        if plan.exchange:
            self._inspect_limit(plan)

    def _inspect_limit(self, plan: Attempt) -> None:
        """Measure the link if pieces could be of use. Log once if it or the memory keeps leaving a group idle."""
        may_balance = plan.size_model and self._workload.accumulator.piece_bytes and not self._obstacle
        if plan.split_limit is SplitLimit.LINK or (may_balance and not self.meter.is_measured):
            self.meter.request()
        if plan.split_limit is None or all(plan.assignment.values()):
            self._idle_steps = 0
            return
        self._idle_steps += 1
        if self._idle_steps >= IDLE_STEPS and not self._has_logged_idle:
            self._has_logged_idle = True
            self._log(StartupNotice("split_limit", idle_group_notice(plan.split_limit)))

    def warm_up(self, attempt: Attempt | None, effect: Compute, plan: StepPlan) -> Iterator[Task]:
        """Yield the step's first microbatch as a trial, if this group has no work and can prepare for its pieces.

        Two microbatches are slow. A process's first one starts the loader's workers, compiles and is checked. And the
        first one in the step that checks the order may read all batches, to count their targets. An idle group does
        that while its peers do, so that they needn't wait for it later.
        """
        workload = self._workload
        batches = self._workload.batches
        is_first, self._has_attempted = not self._has_attempted, True
        if effect.microbatches or effect.rechecks or not (attempt and batches and workload.warms_up_when_idle):
            return
        starts_with_peers = is_first and not attempt.pace
        must_count = attempt.only_checks and batches.count_targets is not None
        may_get_pieces = workload.accumulator.piece_bytes is not None and not self._obstacle
        if (starts_with_peers or must_count) and may_get_pieces and batches.is_indexed:
            yield Task(0, TaskKind.RECHECK)
            del plan.gradient_hashes[0], plan.summaries[0]  # no peer compares them

    def compute_out_of_order(self, effect: Compute, plan: StepPlan) -> Iterator[Task]:
        """If the protocol asks for it, yield a share's second microbatch as a trial before the first is computed.

        A script may set a variable in a share's first microbatch and use it in the next. Another group would lack that
        value, and the check of a process's first microbatch can't notice it. Only a process that has computed a share
        before does this, so that such a variable exists. Call `compare_order` after the effect's microbatches.
        """
        microbatches = [index for index in effect.microbatches if not self._schedule.is_validation(index)]
        had_trained, self._has_trained = self._has_trained, self._has_trained or bool(microbatches)
        self._loss_out_of_order = None
        if not (effect.checks_order and microbatches and had_trained):
            return
        yield Task(index := microbatches[1], TaskKind.RECHECK)
        del plan.gradient_hashes[index]  # no peer computes it too
        self._loss_out_of_order = index, plan.summaries.pop(index).loss

    @property
    def is_checking_order(self) -> bool:
        """Whether `compute_out_of_order` has given a loss to compare. A microbatch without targets has none."""
        return self._loss_out_of_order is not None and self._loss_out_of_order[1] != 0

    def compare_order(self) -> None:
        """Compare the loss from `compute_out_of_order`, if there is one, with that of the accumulated microbatch."""
        if self._loss_out_of_order is None:
            return
        (index, expected), self._loss_out_of_order = self._loss_out_of_order, None
        counters = self._workload.accumulator.ledger
        if repr(counters.mean_loss(slice(index, index + 1))) != repr(expected):  # by repr, so that NaN equals NaN
            self.reject(DEPENDS_ON_ORDER)
        elif counters.slots[index, TOKENS]:  # a microbatch without targets shows nothing
            self._is_checked = True
