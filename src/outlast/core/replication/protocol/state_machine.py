"""The step protocol of one replica group, as a state machine without I/O.

Each method takes an outcome (a quorum, a finished all-reduce, an error) and returns the next action. `Replica` drives
the state machine, both in real runs and in the simulator. `quorum.py` decides what a quorum leads to.
"""

import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from outlast.core.events.suspect_steps import StepRange, merge
from outlast.core.gradients.numerics.rounding import OTHER_ROUNDING
from outlast.core.replication.protocol import effects
from outlast.core.replication.protocol.decisions import (
    Attempt,
    AwaitLeader,
    Decision,
    Finish,
    Heal,
    Leave,
    Reload,
    Replay,
    RollBack,
    SitOut,
    Verify,
    Wait,
    process_group_id,
)
from outlast.core.replication.protocol.divergence import has_diverged_host
from outlast.core.replication.protocol.division.balancing import computing_order
from outlast.core.replication.protocol.division.pace import SizeModel
from outlast.core.replication.protocol.division.piece_costs import SplitInfo
from outlast.core.replication.protocol.history import ROOT_LINEAGE, History
from outlast.core.replication.protocol.links.measurements import LinkMeasurements, ProbeResult
from outlast.core.replication.protocol.member_info import (
    LINEAGE_WINDOW,
    OUT_OF_REACH,
    PROTOCOL_VERSION,
    MemberInfo,
    ProtocolRules,
    conflicting_protocol_version,
    encode_member,
    parse_member,
)
from outlast.core.replication.protocol.planning import MAX_HEALS, balance_attempt, plan_transfers
from outlast.core.replication.protocol.quarantine import retained_ranges, rollback_targets
from outlast.core.replication.protocol.quorum import START_WAIT_QUORUMS, decide, next_lineage

if TYPE_CHECKING:
    from outlast.core.replication.protocol.leases import LeaseTable

MAX_FAILURES = 30  # consecutive failed attempts after which a group gives up
MAX_DETAILED = 8  # groups that send what all have in common, so that a quorum doesn't repeat it for each member
LONG_PAUSE_S = 0.5  # seconds between quorum requests while a group waits for peers
STORE_WAIT_S = 600.0  # seconds for which groups that need the leader's checkpoint wait for the store to answer
SEAL_MISMATCH = "the all-reduce mixed two attempts, or two groups have different results for a microbatch or an item"
_PROBED_FIELDS = ("is_candidate", "send_rates", "receive_rates", "unreachable", "unreachable_from")


@dataclass(frozen=True)
class AwaitQuorum:
    """The action of requesting a quorum from the lighthouse, after a pause of `pause_s`.

    If `cancel` is set, the group leaves its process group first.
    """

    request: effects.Participant
    cancel: bool
    pause_s: float
    reason: str


Action = (
    AwaitQuorum
    | effects.Connect
    | effects.Compute
    | effects.AllReduce
    | effects.ApplyUpdate
    | Heal
    | SitOut
    | Verify
    | AwaitLeader
    | Reload
    | RollBack
    | Finish
    | Leave
)
"""The next thing for a replica to do."""


@dataclass
class StepStateMachine:
    """The state machine that takes a replica group through each step: quorum, compute, all-reduce and commit.

    Call `begin` for each step, perform the action that it returns, and report the outcome through the matching method,
    which returns the next action. Fields that also exist in `MemberInfo` are documented there.
    """

    rules: ProtocolRules
    step: int = 0  # number of committed steps
    window: dict[int, str] = field(default_factory=lambda: {0: ROOT_LINEAGE})  # step -> lineage, up to `step`
    held: set[int] = field(default_factory=set)
    process_group: str | None = None
    plan: Attempt | None = None  # the plan of the current attempt
    heal: Heal | None = None  # the most recent heal
    key: str = ""  # the key of the most recent quorum
    nonce: int = 0
    num_quorums: int = 0
    heals: int = 0
    failures: int = 0
    catch_ups: int = 0
    ran: bool = False
    work: "LeaseTable | None" = None  # the work of the next step, if it varies by step
    pace: int = 0
    cached_from: int | None = None
    unreachable: dict[str, str] = field(default_factory=dict)
    unreachable_from: dict[str, str] = field(default_factory=dict)
    links: LinkMeasurements = field(default_factory=LinkMeasurements)
    members: Mapping[str, MemberInfo] = field(default_factory=dict)  # what the last quorum's members have reported
    first_update: bool = False
    values: Mapping[str, str] = field(default_factory=dict)
    tensor_hashes: Mapping[str, str] = field(default_factory=dict)  # name -> short hash; only the hashes are sent
    is_detailed: bool = True  # it was among the first `MAX_DETAILED` groups of its last attempt, or has had none
    custom_loop: bool = False  # a custom loop applies the updates
    has_updated: bool = False  # that loop has made an update since a start or a heal
    gradient_hashes: dict[int, tuple[int, ...]] = field(default_factory=dict)
    summaries: dict[int, tuple[str, ...]] = field(default_factory=dict)
    has_found_rounding: bool = False  # it was in the quorum that found that the groups round differently
    verified_steps: dict[str, int] = field(default_factory=dict)
    rollbacks: dict[str, int] = field(default_factory=dict)
    unchecked: dict[str, StepRange] = field(default_factory=dict)
    restorable: tuple[int, ...] = ()
    changed_at: int = 0
    step_us: int = 0  # as the groups of the last attempt agreed
    measured_step_us: int = 0  # as this group has measured
    exchange_us: int = 0
    state_hash: str = ""
    digest: str = ""
    verified: int = field(init=False)
    checkpoint: int = 0
    stopping: bool = False
    needs_snapshot: bool = False
    items_hash: str | None = None
    split: SplitInfo | None = None
    size_model: SizeModel | None = None
    read_us: int = 0
    needs_targets: bool = False
    keeps_batches: bool = False
    peers: Mapping[str, str] = field(default_factory=dict)  # name -> address of the last quorum's up-to-date groups
    is_retry: bool = False  # a member of the last quorum had a failed attempt at this step
    leader: str = ""  # the last group that was known to lead
    has_notice: bool = False  # that group has announced that it leaves
    losses: Sequence[str] = ()  # what each leader has taken with it, if the run has gone on nevertheless
    leads: bool = False
    is_informed: bool = False
    lacks: str = ""
    unreported: str = ""
    complete_step: int = OUT_OF_REACH
    has_waited: bool = False

    def __post_init__(self) -> None:
        self.verified = self.step
        self._loaded_rollbacks: dict[str, int] = {}
        self._active: list[MemberInfo] = []  # what the active groups of `plan` have reported

    @property
    def lineage(self) -> str:
        """The hash that identifies this group's history of committed steps."""
        return self.window[self.step]

    @property
    def history(self) -> History:
        """A copy of what is stored with the weights."""
        records = dict(self.window), dict(self.verified_steps), dict(self.rollbacks), dict(self.unchecked)
        return History(*records, self.step_us, self.trusted, self.retained_ranges, self.losses)

    def load_history(self, history: History, changed_at: int = 0, logged: Mapping[str, int] = {}) -> None:
        """Adopt what a loaded state records about the machines that computed it. `on_healed` takes its lineages.

        Args:
            history: From a checkpoint, a peer's state or a replayed update.
            changed_at: The last step at which a setting was changed on purpose.
            logged: The rollbacks in the run directory's log.
        """
        self._loaded_rollbacks |= {**history.rollbacks, **logged}
        self.verified_steps = dict(history.verified_steps)
        self.rollbacks = dict(self._loaded_rollbacks)
        self.unchecked = dict(history.unchecked)
        self.step_us = history.step_us
        self.losses = history.losses
        self.changed_at = changed_at

    def begin(self) -> Action:
        """Return the first action of the next step, which is a quorum request."""
        return self._await_quorum("next step", cancel=False)

    def stop(self) -> AwaitQuorum:
        """Return a stopping group's last quorum request, which lets peers verify its state before the checkpoint."""
        self.stopping = True
        return self._await_quorum("stopping", cancel=False)

    def _await_quorum(self, reason: str, cancel: bool, pause_s: float = 0.0) -> AwaitQuorum:
        self.nonce += 1
        self.plan = None
        if cancel:
            self.process_group = None
        return AwaitQuorum(self.request(), cancel, pause_s, reason)

    def request(self) -> effects.Participant:
        """Return this group's description of itself for a quorum request.

        A field of `MemberInfo` has the value of the rule or attribute with its name, unless it is computed here.
        """
        computed: dict[str, object] = {
            "untried": self.custom_loop and not self.has_updated,
            "trained": self.work.committed if self.work else 0,
            "step_us": self.measured_step_us or self.step_us,
            "summaries": {microbatch: texts if len(texts) > 1 else () for microbatch, texts in self.summaries.items()},
            "tensor_hashes": " ".join(self.tensor_hashes.values()) if self.is_detailed else "",
            "verified_steps": self.verified_steps if self.is_detailed or self.may_find_fault else {},
        }
        if not self.may_find_fault:
            computed |= {"unchecked": {}, "restorable": (), "changed_at": self.changed_at if self.has_waited else 0}
        return encode_member(vars(self.rules) | vars(self.links) | vars(self) | computed, self.rules.run_id)

    @property
    def may_find_fault(self) -> bool:
        """Whether the next quorum may quarantine a machine, or follows a failed attempt that not all groups saw.

        Only then do requests carry the unchecked work, whose size grows with the number of groups.
        """
        return not self.work and bool(self.gradient_hashes or self.failures or has_diverged_host(self.rollbacks))

    @property
    def rollback_targets(self) -> list[int]:
        """The steps to which the run would roll back to remove all unchecked work of one of its machines."""
        return [step for step in rollback_targets(self.unchecked, self.rollbacks) if step >= self.changed_at]

    @property
    def retained_ranges(self) -> list[StepRange]:
        """The ranges of steps whose newest checkpoint such a rollback needs, if it fits the time budget."""
        if self.work or self.step == self.rules.steps:
            return []
        return retained_ranges(self.rollback_targets, self.step, self.step_us, self.rules.max_rollback_s)

    def on_failure(self, reason: str, unreachable: Mapping[str, str] = {}) -> Action:
        """Return the action after a failed attempt at a step: retry with the gradients so far, or eventually exit.

        The arguments are the fields of `effects.Failed`.
        """
        self.failures += 1
        self.unreachable = dict(sorted(unreachable.items())[:MAX_DETAILED])
        if self.failures > MAX_FAILURES:
            return Leave(
                f"{MAX_FAILURES} attempts in a row failed to complete a step; last error: {reason}", retryable=True
            )
        return self._await_quorum(reason, cancel=True, pause_s=min(0.02 * (2 ** (self.failures - 1) - 1), 1.0))

    def on_quorum(self, quorum: effects.QuorumResult) -> Action:
        """Decide what a quorum from the lighthouse means for this group, and return the next action."""
        members = self._parse_members(quorum)
        me = next((m for m in members if m.name == self.rules.name), None)
        if me is None or me.nonce != self.nonce:
            return self.on_failure("the lighthouse's reply belongs to a different request")
        if peer_version := conflicting_protocol_version(me, len(members), quorum.participants):
            problem = (
                f"outlast's protocol is {PROTOCOL_VERSION} here and {peer_version} there: use one version on all groups"
            )
            return Leave(f"rejected by the run: {problem}", retryable=False)

        self.num_quorums += 1
        self.members = {m.name: m for m in members}
        self.unreachable, self.unreachable_from = {}, {}  # reported only once, because the next attempt may succeed
        self.exchange_us = 0
        self.key = quorum.key
        self.is_retry = any(m.failures for m in members)
        if reason := max(m.nondeterminism for m in members if m.fingerprint == me.fingerprint):
            self.rules = self.rules.with_nondeterminism(reason)
            self.gradient_hashes = {}
            self.summaries = {}

        decision = decide(me, members, self.rules, self.work, self.tensor_hashes)
        if isinstance(decision, Attempt | Heal | Finish):
            self.checkpoint = max(m.checkpoint for m in members if _same_history(m, me))
            # Groups that have finished the step's items come first, so that a joiner doesn't compute them again.
            hosts = sorted(members, key=lambda m: (m.items_hash is None, m.name))
            self.peers = {m.name: m.address for m in hosts if m.name in decision.active}
        self._follow_leader(decision)
        match decision:
            case Wait():
                return self._wait(decision)
            case Heal():  # keep the held microbatches until the state arrives: the donors may be gone
                self.process_group = None
                self.heal = decision
                return decision
            case SitOut():
                self.process_group = None
                self.heal = None
                self.failures = self.heals = 0
                return decision
            case Attempt():
                self._active = [self.members[name] for name in decision.active]
                return self._begin_attempt(decision)
            case _:
                return decision

    def _follow_leader(self, decision: Decision) -> None:
        """Note who leads after a decision, or else whether the leader is leaving with notice."""
        self.leader = next((m.name for m in self.members.values() if m.leads), self.leader)
        if isinstance(decision, Attempt | Finish) and decision.active:
            self.leader = decision.leader if isinstance(decision, Attempt) else decision.active[0]
            self.leads = self.leader == self.rules.name
            successor = self.members[self.leader]
            if successor.lacks and not successor.leads and successor.lacks not in self.losses:
                self.losses = (*self.losses, successor.lacks)
            self.has_notice = self.has_waited = False
            self.complete_step = OUT_OF_REACH
        elif isinstance(decision, Heal):
            self.leads = decision.leads
            self.lacks = max(self.members[name].lacks for name in decision.active)  # any of them may be the donor
        elif isinstance(decision, Verify) and decision.is_leader_leaving:
            self.has_notice = True

    def record_main_process(self, is_informed: bool, lacks: str, unreported: str = "") -> None:
        """Record what this group knows of the main process. What it has learned in a heal holds until it knows more."""
        self.is_informed = is_informed
        self.unreported = unreported
        if is_informed or lacks:
            self.lacks = lacks

    def on_leader_awaited(self, reason: str, found: effects.CompleteCheckpoint, waited_s: float) -> AwaitQuorum:
        """Return the next quorum request of a group that has waited for an absent leader, and found a checkpoint."""
        self.has_notice |= found.has_notice
        limit_s = STORE_WAIT_S
        if found.step is not None:
            self.complete_step = max(self.complete_step, found.step)
            expects_checkpoint = self.has_notice and found.step != OUT_OF_REACH
            limit_s = self.rules.leader_wait_s + (self.rules.stop_grace_s if expects_checkpoint else 0.0)
        self.has_waited = waited_s >= limit_s
        return self._await_quorum(reason, cancel=True, pause_s=0.0 if self.complete_step >= self.step else 0.25)

    def _parse_members(self, quorum: effects.QuorumResult) -> list[MemberInfo]:
        """Return the participants that are outlast groups of this run."""
        members: list[MemberInfo] = []
        for participant in quorum.participants:
            if self.rules.run_id and participant.data.get("run") not in ("", self.rules.run_id):
                continue  # an earlier run in the same store must neither donate nor be the reference
            try:
                members.append(parse_member(participant))
            except ValueError:
                continue  # not an outlast group; the lighthouse admits any client
        return members

    def _wait(self, decision: Wait) -> AwaitQuorum:
        """Return the next quorum request, after a suitable pause."""
        if decision.reason == OTHER_ROUNDING:
            self.rules = self.rules.with_nondeterminism(decision.reason)
            self.has_found_rounding = True
            return self._await_quorum(decision.reason, cancel=True)
        pause_s = 0.1 if self.num_quorums <= START_WAIT_QUORUMS else LONG_PAUSE_S
        return self._await_quorum(decision.reason, cancel=True, pause_s=pause_s)

    def on_probed(self, to_active: ProbeResult, to_waiting: ProbeResult) -> None:
        """Record probes of the paths to the groups that take part, and to those that are left out."""
        self.links.on_probe(to_active, to_waiting)
        self.unreachable = dict(to_active.unreachable)
        self.unreachable_from = dict(to_active.unreachable_from)

    def on_probed_before_heal(self, result: ProbeResult) -> Heal | AwaitQuorum:
        """Return the heal if it may go ahead after this probe, or else a quorum request that tells the peers of it.

        The group finds out by deciding again from its last quorum, which saves the wait for another.
        """
        assert self.heal is not None
        self.on_probed(result, ProbeResult())
        probed = parse_member(self.request())
        me = replace(self.members[probed.name], **{name: getattr(probed, name) for name in _PROBED_FIELDS})
        members = list({**self.members, me.name: me}.values())
        decision = decide(me, members, self.rules, self.work, self.tensor_hashes)
        # The donors have offered the state of that quorum, which is useless once they have forgotten its next update.
        has_missed_steps = self.heal.away and result.took_s > max(LONG_PAUSE_S, max(m.step_us for m in members) / 1e6)
        if isinstance(decision, Heal) and decision.away == self.heal.away and not has_missed_steps:
            return replace(self.heal, must_probe=False)
        return self._await_quorum("probed", cancel=True)

    def _begin_attempt(self, plan: Attempt) -> effects.Connect | effects.Compute:
        """Adopt what the groups of an attempt have agreed on, and return its first action."""
        self.is_detailed = self.rules.name in plan.active[:MAX_DETAILED]
        self.plan = plan
        self.ran = True
        self.needs_snapshot = False
        self.rollbacks |= {**plan.rollbacks, **dict.fromkeys(plan.faulty.values(), self.step)}
        self.unchecked = merge(self.unchecked, plan.unchecked)
        self.step_us = plan.step_us
        if plan.verified:
            self.verified = self.step
            self.state_hash = ""
        for machine in plan.machines.values():
            self.verified_steps.setdefault(machine, self.step)  # it hasn't contributed to the current state
        if plan.connect and plan.exchange:
            return effects.Connect(self.key, plan.store, plan.active.index(self.rules.name), plan.active, self.peers)
        return self._compute()

    def on_quorum_failure(self, reason: str) -> Action:
        """Return the action after a quorum request got no reply, which is to request again."""
        return self._await_quorum(reason, cancel=True, pause_s=0.05)

    def on_connected(self) -> Action:
        """Record that the process group between replicas is connected, and return the action that computes the step."""
        assert self.plan is not None
        self.process_group = process_group_id(self.key, self.plan.active)
        return self._compute()

    def on_summaries(self, sizes: Sequence[int]) -> effects.Compute:
        """Balance the attempt by the sizes of its batches, and return the action that computes the step."""
        assert self.plan is not None
        self.plan = balance_attempt(self.plan, self._active, sizes, self.rules)
        self.unchecked = merge(self.unchecked, self.plan.unchecked)
        return self._compute()

    def _compute(self) -> effects.Compute:
        assert self.plan is not None
        if self.plan.drop:  # not earlier: the same action clears the accumulator
            self.held.clear()
        if self.plan.summarizes and not self.plan.exchange:  # the leader's checkpoint would delay the step anyway
            return effects.Compute(())
        me = self.rules.name
        checks = self.plan.checks
        microbatches = computing_order(self.plan.assignment[me] - self.held, self.plan.moved, self.rules)
        owned = {check.microbatch for check in checks if check.owner == me}
        hashed = set(filter(self.rules.is_hashable, owned))
        if self.rules.recheck_after_heal and not self.plan.exchange and not self.gradient_hashes:
            # This is for a peer that is healing now, and spares this group a second computation.
            hashed.update([*filter(self.rules.is_hashable, microbatches)][:1])
        to_check = {check.microbatch for check in checks if check.checker == me}
        missing = (owned - hashed.intersection(microbatches)) | to_check
        rechecks = sorted(self.plan.disputed | (missing - self.gradient_hashes.keys()))
        # A chunk that is final can't be taken back, so rechecks must have passed before any is sent.
        overlaps = self.plan.exchange and len(self.plan.active) > 1 and not checks and not self.plan.is_split
        transfers = plan_transfers(self.plan, self._active, self.rules)
        return effects.Compute(
            tuple(microbatches), frozenset(hashed), tuple(rechecks), overlaps, self.plan.checks_order, transfers
        )

    def record_hashes(self, hashes: Mapping[int, int]) -> None:
        """Record the gradient hashes of this step's microbatches that another group also computes as a check."""
        for microbatch, gradient_hash in hashes.items():
            self.gradient_hashes[microbatch] = (*self.gradient_hashes.get(microbatch, ()), gradient_hash)

    def record_summaries(self, summaries: Mapping[int, str]) -> None:
        """Record an encoded `Summary` for each hash that is recorded next, unless determinism is required."""
        for microbatch, text in summaries.items():
            self.summaries[microbatch] = (*self.summaries.get(microbatch, ()), text)

    def record_items(self, items_hash: str) -> None:
        """Record the hash of the results of this step's items, before its first microbatch."""
        self.items_hash = items_hash

    def record_tensor_hashes(self, hashes: Mapping[str, str]) -> None:
        """Record a short hash of each tensor for the next quorum, so that an error can name one that has diverged."""
        self.tensor_hashes = hashes

    def record_nondeterminism(self, reason: str) -> None:
        """Record why this group has found that the run isn't reproducible, unless `reason` is empty."""
        if reason:
            self.rules = self.rules.with_nondeterminism(reason)

    def record_update_outcome(self, lineage: str, values: Mapping[str, str]) -> None:
        """Replace the last commit's history hash with `lineage`, which also covers a user loop's update."""
        self.window[self.step] = lineage
        self.values = values
        self.first_update, self.has_updated = not self.has_updated, True

    def await_checkpoint(self) -> None:
        """Extend the wait for peers, because a group that left is still writing a checkpoint."""
        self.num_quorums = min(self.num_quorums, START_WAIT_QUORUMS)

    def end_at(self, step: int) -> None:
        """End the run early, at `step`."""
        self.rules = replace(self.rules, steps=step)

    def on_gradients_dropped(self) -> None:
        """Record that the accumulated gradients were cleared, for example because a microbatch raised an exception."""
        self.held.clear()

    def on_cannot_split(self) -> Action:
        """Return the action after the groups have dropped a step's pieces: a quorum request, for whole shares."""
        return self._await_quorum("a share can't be split", cancel=False)

    def on_microbatches_done(self) -> Action:
        """Return the action after this group has computed its microbatches: an all-reduce, or a new quorum request."""
        if not self.plan or not self.plan.exchange:  # a member was healing or checkpointing, and may be done by now
            pause_s = 0.0 if self.plan and self.plan.checkpoint else 0.01
            return self._await_quorum("a peer was healing or writing a checkpoint", cancel=False, pause_s=pause_s)
        return self.all_reduce()

    def on_recomputed(self, hashes: Mapping[int, int]) -> effects.AllReduce:
        """Return the all-reduce after microbatches were computed again, whose new hashes the rechecks must cover."""
        self.record_hashes(hashes)
        return self.all_reduce()

    def all_reduce(self) -> effects.AllReduce:
        """Return the all-reduce of the current attempt, with a seal that covers the latest gradient hashes."""
        assert self.plan is not None
        return effects.AllReduce(self.seal + self._recheck_checksum(), self.plan.active)

    @property
    def trusted(self) -> int | None:
        """The oldest step at which a participating machine last passed a recheck, or None."""
        if not self.rules.recheck or not self.plan or self.step == self.rules.steps:
            return None
        return min(self.verified_steps.get(machine, 0) for machine in self.plan.machines.values())

    @property
    def seal(self) -> int:
        """A checksum that identifies this attempt at the step, and the results of its items.

        Its all-reduced sum shows whether all groups share it.
        """
        return int.from_bytes(hashlib.sha256(f"{self.key}{self.items_hash or ''}".encode()).digest()[:4], "big")

    @property
    def expected_seal(self) -> int | None:
        """The sum of all groups' seals if they share the attempt and all rechecks pass. None between attempts."""
        return self.seal * len(self.plan.active) if self.plan else None

    def _recheck_checksum(self) -> int:
        """Return a signed sum of the gradient hashes of microbatches that this group and a peer both computed.

        The two groups use opposite signs, so matching hashes cancel in the all-reduce.
        """
        assert self.plan is not None
        me = self.rules.name
        hashes = self.gradient_hashes
        checks = [check for check in self.plan.checks if check.microbatch in hashes]
        as_owner = sum(hashes[check.microbatch][-1] for check in checks if check.owner == me)
        as_checker = sum(hashes[check.microbatch][-1] for check in checks if check.checker == me)
        return as_owner - as_checker

    def on_all_reduced(self, seal: int, commit_hash: str) -> Action:
        """Return the action after an all-reduce: apply the update, or retry if the summed checksum `seal` is wrong."""
        assert self.plan is not None
        if seal != self.expected_seal:
            return self.on_failure(SEAL_MISMATCH)
        checked = {name for check in self.plan.checks for name in (check.owner, check.checker)}
        for name, machine in self.plan.machines.items():
            idle = not self.plan.assignment[name] and self.verified_steps.get(machine) == self.step
            if name in checked or (idle and not self.is_retry):  # final chunks may hold its earlier microbatches
                self.verified_steps[machine] = self.step + 1
        if self.work:  # the hash doesn't cover unsent local progress
            commit_hash = f"{self.key} {commit_hash}"
        return effects.ApplyUpdate(next_lineage(self.lineage, commit_hash), self.key, self.plan.assignment)

    def on_committed(self, lineage: str) -> None:
        """Advance to the next step after a commit."""
        self.step += 1
        self.state_hash = ""
        self.digest = ""
        self.items_hash = None
        self.window[self.step] = lineage
        for old in [s for s in self.window if s <= self.step - LINEAGE_WINDOW]:
            del self.window[old]
        self.held.clear()
        self.gradient_hashes = {}
        self.summaries = {}
        self.failures = self.heals = self.catch_ups = 0

    def on_healed(
        self,
        step: int,
        window: Mapping[int, str],
        took_s: float,
        work: "LeaseTable | None" = None,
        full_state: bool = True,
    ) -> Action:
        """Record that this group has caught up to `step` from its peers, and return the next action.

        `full_state` is false if it only replayed missed updates.
        """
        self.has_updated &= not full_state
        self.catch_ups += 1
        self.tensor_hashes = {}
        self.cached_from = None  # the updates that led to this state aren't cached here
        self.first_update = self.needs_snapshot = False
        self.work = work
        self.step = step
        self.state_hash = ""
        self.digest = ""
        self.items_hash = None
        if full_state:
            self.verified = step
        self.window = dict(window)
        self.held.clear()
        self.gradient_hashes = {}
        self.summaries = {}
        if self.heal and self.heal.microbatches and step == self.heal.step and took_s < self.heal.worthwhile_s:
            hashed = self.heal.microbatches if self.rules.recheck >= 1 else frozenset[int]()
            return effects.Compute(tuple(sorted(self.heal.microbatches)), hashed)
        return self._await_quorum("healed", cancel=True)

    def on_heal_failure(self, reason: str) -> Action:
        """Return the action after a failure to fetch a peer's state: retry, or exit after `MAX_HEALS` failures."""
        self.leads = False
        if self.rules.has_log and isinstance(self.heal, Replay):  # the log may just not reach back that far
            self.needs_snapshot = True
            return self._await_quorum(reason, cancel=True)
        self.heals += 1
        if self.heals >= MAX_HEALS:
            return Leave(
                f"{MAX_HEALS} heals failed (attempts to load the training state from a peer); last error: {reason}",
                retryable=True,
            )
        return self._await_quorum(reason, cancel=True, pause_s=0.1)


def _same_history(other: MemberInfo, me: MemberInfo) -> bool:
    """Return whether `other` has the same run fingerprint as `me`, and knows of every rollback that `me` knows of."""
    return other.fingerprint == me.fingerprint and other.rollbacks.keys() >= me.rollbacks.keys()
