"""A replica's fixed settings, and validation of what quorum members report about themselves."""

from collections.abc import Mapping, Sequence
from dataclasses import MISSING, Field, dataclass, field, fields, replace
from typing import Annotated, Any, get_args

from outlast.core.events.suspect_steps import UncheckedWork
from outlast.core.gradients.float.shares import Shares
from outlast.core.gradients.numerics.rounding import Summary
from outlast.core.replication.protocol import wire_format as wire
from outlast.core.replication.protocol.division.pace import SizeModel
from outlast.core.replication.protocol.division.piece_costs import SplitInfo
from outlast.core.replication.protocol.effects import Participant
from outlast.core.replication.protocol.links.measurements import PayloadSizes

PROTOCOL_VERSION = 21  # raise when old and new code would plan differently; versions then reject each other
LINEAGE_WINDOW = 8  # number of recent commits whose lineage a member reports
OUT_OF_REACH = -1  # the step of a checkpoint if a group can't return to any, not even to the beginning
BUCKET = "bucket"  # the key of `MemberInfo.unreachable` that stands for the bucket through which groups exchange rounds


@dataclass(frozen=True)
class ProtocolRules:
    """The protocol settings of a replica group, which are fixed from its start to its exit."""

    name: str  # unique to this incarnation: `g{group}:{incarnation}`
    num_microbatches: int  # per step; an upper bound if `StepStateMachine.work` is set
    steps: int  # total steps of the run
    num_groups: int  # expected number of groups
    min_groups: int  # no step is committed with fewer groups
    reproducible: bool  # sums are exact or have a fixed order, so two lineages at one step mean corruption
    fingerprint: Mapping[str, str]  # fields that must be equal on all members
    run_id: str = ""  # members with another one are ignored; empty without a store
    floor: int = 0  # the highest step known to be committed when this incarnation started
    address: str = ""  # where peers connect to this group's ranks
    store: str = ""  # where its rendezvous store for NCCL listens, if it has one
    num_validation_microbatches: int = 0  # numbered from `num_microbatches`; they validate the weights before a step
    validation_interval: int = 1  # steps between validations; the first step validates too
    ranks: int = 1  # number of ranks in this group
    kind: str = ""  # hardware type; groups of one kind are assumed to be equally fast
    machine: str = ""  # identifies the hardware, so that a faulty machine can be quarantined
    host: str = ""  # the name of rank 0's host, for messages
    public_host: str = ""  # the address that NAT maps to that host, if any
    link: str = ""  # equal for the groups on one host, which share its link to the others
    uses_nccl: bool = False  # gradients don't travel on the paths that a probe tests
    recheck: float = 0.0  # fraction of microbatches that a second group recomputes
    max_rollback_s: float = 0.0  # training time that may be repeated because of a faulty machine or a lost leader
    leader_wait_s: float = 0.0  # how long groups that can't replace the leader wait for its return
    stop_grace_s: float = 0.0  # how much longer they wait for its checkpoint if it has left with notice
    recheck_after_heal: bool = False  # a custom loop that has loaded its state must reproduce a peer's microbatch
    checkpoints: bool = False  # whether the run writes checkpoints
    has_log: bool = False  # committed rounds are kept in a bucket, which a lagging group tries to replay first
    nondeterminism: str = ""  # why a microbatch may have another gradient each time, if it may
    mixed_hardware: bool = False  # a joiner can't replay an update, because it may round it differently
    term_size: int = 1  # consecutive microbatches that one group computes, unless it is split; see `splitting.py`
    share_size: int = 1  # the first of this many can be rechecked: `p.grad` sums the later ones with it
    has_shares: bool = False  # a group keeps and sends each of its terms separately

    def with_nondeterminism(self, reason: str) -> "ProtocolRules":
        """Return the rules for a run that isn't reproducible: there are no rechecks, and a minority heals."""
        return replace(self, nondeterminism=reason, reproducible=False, recheck=0.0, recheck_after_heal=False)

    def with_shares(self, shares: Shares | None, is_exact: bool) -> "ProtocolRules":
        """Return the rules for a state with these shares, which a heal can change."""
        is_reproducible = bool(shares or is_exact) and not self.nondeterminism
        term_size, share_size = (shares.term_size, shares.size) if shares else (1, 1)
        return replace(
            self, reproducible=is_reproducible, term_size=term_size, share_size=share_size, has_shares=bool(shares)
        )

    @property
    def verifies(self) -> bool:
        """Whether groups compare their complete states before a checkpoint, and roll back when they diverge."""
        return self.reproducible and self.checkpoints

    def is_hashable(self, microbatch: int) -> bool:
        """Return whether `p.grad` holds only this microbatch's gradient, whichever group accumulates it."""
        return self.recheck >= 1 or microbatch % self.share_size == 0

    def num_validation_microbatches_after(self, step: int) -> int:
        """Return the number of validation microbatches in step `step + 1`, or 0 if that step doesn't validate."""
        return self.num_validation_microbatches if step % self.validation_interval == 0 else 0


@dataclass(frozen=True)
class MemberInfo:
    """A replica group's progress and health, as it reported them in its quorum request.

    This class declares the part of the request that the protocol reads; `QuorumClient.request` adds the entries that
    only it needs. A field with a codec is sent under its own name, unless it has its default value. The others are
    part of torchft's message. Fields that also exist in `ProtocolRules` are documented there.

    Attributes:
        step: The number of steps that it has committed.
        nonce: The number of its request, by which it recognizes the reply.
        window: Step -> lineage, for its most recent commits.
        held: The microbatches of the next step that it has accumulated.
        process_group: The ID of its connected process group.
        num_quorums: The number of quorums that it has received.
        heals: Its failed heals since its last commit.
        failures: Its failed attempts since its last commit.
        ran: Whether it has taken part in an attempt.
        pace: Its microseconds per microbatch, or 0 if unknown.
        cached_from: The first step whose update it has cached, if any.
        catch_ups: Its heals and replays since its last commit.
        unreachable: The members to which its connections have just failed -> what has happened at which address.
        unreachable_from: The same for the members that have failed to connect to it during its probe.
        first_update: Whether its last update was a custom loop's first since a start or a heal.
        values: Values after that loop's last update, such as the learning rate.
        untried: Whether its custom loop has yet to make an update after a start or a heal.
        trained: Its committed microbatches. Only semi-synchronous histories can differ in that, so it is 0 otherwise.
        gradient_hashes: See `recheck.GradientHashes`.
        summaries: See `recheck.compare_summaries`.
        verified_steps: Machine -> the last step at which that was verified.
        rollbacks: Rollback key -> step; see `events.rollback_log`.
        state_hash: A hash of its complete state at this step. It is empty unless a checkpoint is due.
        digest: Its digest at this step, if it has one. That covers frozen parameters too.
        tensor_hashes: Short hashes of the tensors that it hashed last; see `state_machine.MAX_DETAILED`.
        verified: The last step at which its state was compared with its peers', loaded or copied.
        checkpoint: The step of the newest checkpoint that it knows of, in any group's run directory.
        stopping: Whether it only asks to have its state verified, and takes no part in the next step.
        needs_snapshot: Whether its last update was excluded, or the bucket's log doesn't lead on from its state.
        unchecked: The unchecked work that it knows of. It is only sent if `StepStateMachine.may_find_fault`.
        exchange_us: The microseconds from its last microbatch to the end of that all-reduce. It is reported once.
        restorable: The steps of the checkpoints that it could roll back to. They are sent with `unchecked`.
        changed_at: The last step after which a setting was deliberately changed. It is sent if a rollback may follow.
        step_us: Its microseconds per step, or 0 if unknown.
        items_hash: A hash of the items' results that its microbatches use, or None before those begin.
        term_size: This, `share_size` and `reproducible` are part of the state, so a group that is behind may differ.
        split: None if it can't compute pieces of shares.
        size_model: How its microbatches' times depend on their sizes, if they do. `pace` is then for a typical size.
        read_us: The part of `pace` that it spends waiting for a batch.
        needs_targets: Whether its losses depend on the number of targets in other groups' batches.
        keeps_batches: Whether its microbatches must not move to other groups merely to balance a step.
        sizes: What it sends. None unless the run chooses its groups by the speed of their links.
        send_rates: Member on another host -> the bytes per second that it sends there, while it uses all its paths.
        receive_rates: The same for receiving. Only a probe measures those.
        wait_us: How long its all-reduces with the current members go on after its last microbatch, or 0 if unknown.
        packed_percent: What packing leaves of its messages, or 0 if unknown.
        is_candidate: Whether it has probed its paths or been left out since it last took part.
        probed_rate: The bytes per second of its link that its last probe has shown, or 0 if it has made none.
        absences: How often it has been left out. Old absences stop counting, except for one.
        was_slow: Whether it has ever been left out because of the speed of its real exchanges.
        waiting: The groups that it has recently seen being left out -> their addresses.
        waiting_rates: Those of them that it has probed while it was left out itself -> the rate of that path.
        waiting_neighbors: Those of them that this probe has found on its own host.
        leads: Whether it was the leader of its last attempt, and hasn't fallen behind or been left out since.
        is_informed: Whether it has the main process's report of this step, or has loaded this step's checkpoint.
        lacks: What only the main process has, according to the last report that it has seen.
        unreported: The main process's values if it awaits this step's report, which may have changed them.
        complete_step: The step of the newest complete checkpoint that it has found since the leader is absent.
        has_waited: Whether it has waited long enough for that leader.
    """

    name: str
    step: int
    address: str
    store: str
    nonce: Annotated[int, wire.INT]
    fingerprint: Annotated[Mapping[str, str], wire.mapping(str, wire.STR)]
    window: Annotated[Mapping[int, str], wire.mapping(int, wire.STR)]
    held: Annotated[frozenset[int], wire.MICROBATCHES]
    process_group: Annotated[str | None, wire.optional(wire.STR)]
    num_quorums: Annotated[int, wire.INT]
    heals: Annotated[int, wire.INT]
    failures: Annotated[int, wire.INT]
    ran: Annotated[bool, wire.BOOL]
    floor: Annotated[int, wire.INT]
    pace: Annotated[int, wire.PACE]
    cached_from: Annotated[int | None, wire.optional(wire.INT)]
    catch_ups: Annotated[int, wire.INT]
    unreachable: Annotated[Mapping[str, str], wire.mapping(str, wire.STR)] = field(default_factory=dict)
    unreachable_from: Annotated[Mapping[str, str], wire.mapping(str, wire.STR)] = field(default_factory=dict)
    first_update: Annotated[bool, wire.BOOL] = False
    values: Annotated[Mapping[str, str], wire.mapping(str, wire.STR)] = field(default_factory=dict)
    untried: Annotated[bool, wire.BOOL] = False
    ranks: Annotated[int, wire.INT] = 1
    kind: Annotated[str, wire.STR] = ""
    trained: Annotated[int, wire.INT] = 0
    machine: Annotated[str, wire.STR] = ""
    gradient_hashes: Annotated[Mapping[int, tuple[int, ...]], wire.HASHES] = field(default_factory=dict)
    summaries: Annotated[Mapping[int, tuple[Summary, ...]], wire.SUMMARIES] = field(default_factory=dict)
    verified_steps: Annotated[Mapping[str, int], wire.mapping(str, wire.INT)] = field(default_factory=dict)
    rollbacks: Annotated[Mapping[str, int], wire.mapping(str, wire.INT)] = field(default_factory=dict)
    state_hash: Annotated[str, wire.STR] = ""
    digest: Annotated[str, wire.STR] = ""
    tensor_hashes: Annotated[str, wire.STR] = ""
    verified: Annotated[int, wire.INT] = 0
    checkpoint: Annotated[int, wire.INT] = 0
    stopping: Annotated[bool, wire.BOOL] = False
    needs_snapshot: Annotated[bool, wire.BOOL] = False
    unchecked: Annotated[UncheckedWork, wire.UNCHECKED_WORK] = field(default_factory=dict)
    exchange_us: Annotated[int, wire.MICROSECONDS] = 0
    restorable: Annotated[tuple[int, ...], wire.tuple_of(wire.INT)] = ()
    changed_at: Annotated[int, wire.INT] = 0
    step_us: Annotated[int, wire.MICROSECONDS] = 0
    nondeterminism: Annotated[str, wire.STR] = ""
    items_hash: Annotated[str | None, wire.optional(wire.STR)] = None
    term_size: Annotated[int, wire.SIZE] = 1
    share_size: Annotated[int, wire.SIZE] = 1
    reproducible: Annotated[bool, wire.BOOL] = True
    split: Annotated[SplitInfo | None, wire.optional(wire.SPLIT_INFO)] = None
    size_model: Annotated[SizeModel | None, wire.optional(wire.SIZE_MODEL)] = None
    read_us: Annotated[int, wire.MICROSECONDS] = 0
    needs_targets: Annotated[bool, wire.BOOL] = False
    keeps_batches: Annotated[bool, wire.BOOL] = False
    host: Annotated[str, wire.STR] = ""
    public_host: Annotated[str, wire.STR] = ""
    link: Annotated[str, wire.STR] = ""
    sizes: Annotated[PayloadSizes | None, wire.optional(wire.PAYLOAD_SIZES)] = None
    send_rates: Annotated[Mapping[str, int], wire.RATES] = field(default_factory=dict)
    receive_rates: Annotated[Mapping[str, int], wire.RATES] = field(default_factory=dict)
    wait_us: Annotated[int, wire.MICROSECONDS] = 0
    packed_percent: Annotated[int, wire.clamped(0, 100)] = 0
    is_candidate: Annotated[bool, wire.BOOL] = False
    probed_rate: Annotated[int, wire.clamped(0, 1 << 50)] = 0
    absences: Annotated[int, wire.clamped(0, 1000)] = 0
    was_slow: Annotated[bool, wire.BOOL] = False
    waiting: Annotated[Mapping[str, str], wire.mapping(str, wire.STR)] = field(default_factory=dict)
    waiting_rates: Annotated[Mapping[str, int], wire.RATES] = field(default_factory=dict)
    waiting_neighbors: Annotated[tuple[str, ...], wire.tuple_of(wire.STR)] = ()
    leads: Annotated[bool, wire.BOOL] = False
    is_informed: Annotated[bool, wire.BOOL] = False
    lacks: Annotated[str, wire.STR] = ""
    unreported: Annotated[str, wire.STR] = ""
    complete_step: Annotated[int, wire.clamped(OUT_OF_REACH, 1 << 50)] = OUT_OF_REACH
    has_waited: Annotated[bool, wire.BOOL] = False

    @property
    def lineage(self) -> str:
        """The hash that identifies this group's history of committed steps."""
        return self.window[self.step]


def _default_of(declared: Field[Any]) -> object:
    """Return a field's default value, or `MISSING`."""
    return declared.default if declared.default_factory is MISSING else declared.default_factory()


_DEFAULTS = {declared.name: _default_of(declared) for declared in fields(MemberInfo)}
CODECS: Mapping[str, wire.Codec] = {
    declared.name: annotation
    for declared in fields(MemberInfo)
    for annotation in get_args(declared.type)
    if isinstance(annotation, wire.Codec)
}
"""The name of each field that a request's JSON can have -> its codec."""


def encode_member(values: Mapping[str, Any], run_id: str) -> Participant:
    """Return a group's quorum request, given a value for each field of `MemberInfo`. Other values are ignored."""
    data = {name: codec.encode(values[name]) for name, codec in CODECS.items() if values[name] != _DEFAULTS[name]}
    data |= {"format": PROTOCOL_VERSION, "run": run_id}
    return Participant(values["name"], values["step"], values["address"], values["store"], data)


def parse_member(participant: Participant) -> MemberInfo:
    """Parse and validate the untrusted data that a quorum participant reported about itself.

    Raises:
        ValueError: The participant isn't an outlast group with this protocol version.
    """
    try:
        if participant.data["format"] != PROTOCOL_VERSION:
            raise ValueError("unsupported protocol version")
        values = {name: CODECS[name].decode(value) for name, value in participant.data.items() if name in CODECS}
        member = MemberInfo(participant.name, participant.step, participant.address, participant.store, **values)
        if member.step not in member.window or len(member.window) > LINEAGE_WINDOW + 1:
            raise ValueError("the lineage window doesn't match the step")
    except (KeyError, TypeError, AttributeError, ValueError, OverflowError) as e:
        raise ValueError(f"{participant.name}: {type(e).__name__}: {e}") from None
    return member


def conflicting_protocol_version(me: MemberInfo, num_compatible: int, participants: Sequence[Participant]) -> int:
    """Return the protocol version of peers on another outlast release if this group must exit because of it, else 0.

    A group that has just joined always exits. Among groups that started together, the majority stays, and the newer
    version breaks ties. Every version must therefore send the fields `format`, `ran` and `fingerprint`.
    """
    others = [p.data.get("format") for p in participants if p.data.get("ran") is True and "fingerprint" in p.data]
    others = [n for n in others if type(n) is int and n != PROTOCOL_VERSION]
    peer_version = max(others, default=0)
    is_outvoted = (len(others), peer_version) > (num_compatible, PROTOCOL_VERSION)
    return peer_version if is_outvoted or not me.ran else 0
