"""A replica's fixed settings, and validation of what quorum members report about themselves."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from outlast.config import MAX_LEASED
from outlast.events import from_ranges
from outlast.events.suspect_steps import UncheckedWork, parse_unchecked
from outlast.gradients.numerics.rounding import Summary
from outlast.gradients.shares import Shares
from outlast.replication.protocol.effects import Participant
from outlast.replication.protocol.splitting import SplitInfo

PROTOCOL_VERSION = 15  # raise when old and new code would plan differently; versions then reject each other
LINEAGE_WINDOW = 8  # number of recent commits whose lineage a member reports


@dataclass(frozen=True)
class ProtocolRules:
    """The protocol settings of a replica group, which are fixed from its start to its exit."""

    name: str  # unique to this incarnation: `g{group}:{incarnation}`
    units: int  # microbatches per step; an upper bound if `StepStateMachine.work` is set
    steps: int  # total steps of the run
    num_groups: int  # expected number of groups
    min_groups: int  # no step is committed with fewer groups
    reproducible: bool  # sums are exact or have a fixed order, so two lineages at one step mean corruption
    fingerprint: Mapping[str, str]  # fields that must be equal on all members
    run_id: str = ""  # members with another one are ignored; empty without a store
    floor: int = 0  # the highest step known to be committed when this incarnation started
    address: str = ""  # where this group's snapshots are served
    store: str = ""  # where its rendezvous store listens
    validation_units: int = 0  # extra microbatches, numbered from `units`, that validate the weights before a step
    validation_interval: int = 1  # steps between validations; the first step validates too
    ranks: int = 1  # number of ranks in this group
    kind: str = ""  # hardware type; groups of one kind are assumed to be equally fast
    machine: str = ""  # identifies the hardware, so that a faulty machine can be quarantined
    recheck: float = 0.0  # fraction of microbatches that a second group recomputes
    max_rollback_s: float = 0.0  # training time that may be repeated to remove a faulty machine's unchecked work
    recheck_after_heal: bool = False  # a custom loop that has loaded its state must reproduce a peer's microbatch
    checkpoints: bool = False  # whether the run writes checkpoints
    has_log: bool = False  # committed rounds are kept in a bucket, which a lagging group tries to replay first
    nondeterminism: str = ""  # why a microbatch may have another gradient each time, if it may
    mixed_hardware: bool = False  # a joiner can't replay an update, because it may round it differently
    term_size: int = 1  # consecutive microbatches that one group computes, unless it is split; see `splitting.py`
    share_size: int = 1  # the first of this many can be rechecked: `p.grad` sums the later ones with it

    def with_nondeterminism(self, reason: str) -> "ProtocolRules":
        """Return the rules for a run that isn't reproducible: there are no rechecks, and a minority heals."""
        return replace(self, nondeterminism=reason, reproducible=False, recheck=0.0, recheck_after_heal=False)

    def with_shares(self, shares: Shares | None, is_exact: bool) -> "ProtocolRules":
        """Return the rules for a state with these shares, which a heal can change."""
        is_reproducible = bool(shares or is_exact) and not self.nondeterminism
        term_size, share_size = (shares.term_size, shares.size) if shares else (1, 1)
        return replace(self, reproducible=is_reproducible, term_size=term_size, share_size=share_size)

    @property
    def verifies(self) -> bool:
        """Whether groups compare their complete states before a checkpoint, and roll back when they diverge."""
        return self.reproducible and self.checkpoints

    def is_hashable(self, unit: int) -> bool:
        """Return whether `p.grad` holds only this microbatch's gradient, whichever group accumulates it."""
        return self.recheck >= 1 or unit % self.share_size == 0

    def validation_units_after(self, step: int) -> int:
        """Return the number of validation microbatches in step `step + 1`, or 0 if that step doesn't validate."""
        return self.validation_units if step % self.validation_interval == 0 else 0


@dataclass(frozen=True)
class MemberInfo:
    """A replica group's progress and health, as it reported them in its quorum request."""

    name: str
    step: int
    nonce: int
    fingerprint: Mapping[str, str]
    window: Mapping[int, str]
    held: frozenset[int]  # microbatches of the next step that it has accumulated
    process_group: str | None  # ID of its connected process group
    num_quorums: int  # quorums that it has received
    heals: int  # failed heals since its last commit
    failures: int  # failed attempts since its last commit
    exclusions: int  # times that it was excluded since its last commit
    ran: bool  # it has taken part in an attempt
    floor: int  # as in `ProtocolRules`
    pace: int  # microseconds per microbatch; 0 if unknown
    cached_from: int | None  # the first step whose update it has cached, if any
    catch_ups: int  # heals and replays since its last commit
    address: str
    store: str
    unresponsive: Mapping[str, int] = field(default_factory=dict)  # ID of its last attempt -> unresponsive connections
    first_update: bool = False  # its last update was a custom loop's first since a start or a heal
    values: Mapping[str, str] = field(default_factory=dict)  # values after that loop's last update, such as the LR
    untried: bool = False  # its custom loop hasn't made an update since a start or a heal
    ranks: int = 1  # as in `ProtocolRules`
    kind: str = ""  # as in `ProtocolRules`
    trained: int = 0  # committed microbatches; only in semi-synchronous mode, where histories can differ in this
    machine: str = ""  # as in `ProtocolRules`
    gradient_hashes: Mapping[int, tuple[int, ...]] = field(default_factory=dict)  # see `recheck.GradientHashes`
    summaries: Mapping[int, tuple[Summary, ...]] = field(default_factory=dict)  # see `recheck.compare_summaries`
    verified_steps: Mapping[str, int] = field(default_factory=dict)  # machine -> the last step at which it was verified
    rollbacks: Mapping[str, int] = field(default_factory=dict)  # rollback key -> step; see `events.rollback_log`
    state_hash: str = ""  # hash of its complete state at this step; empty unless a checkpoint is due
    digest: str = ""  # its digest at this step, if it has one. That covers frozen parameters too
    tensor_hashes: str = ""  # short hashes of the tensors that it hashed last; see `state_machine.MAX_DETAILED`
    verified: int = 0  # the last step at which its state was compared with its peers', loaded or copied
    checkpoint: int = 0  # step of the newest checkpoint that it knows of, in any group's run directory
    stopping: bool = False  # it only asks to have its state verified, and takes no part in the next step
    needs_snapshot: bool = False  # its last update was excluded, or the bucket's log doesn't lead on from its state
    unchecked: UncheckedWork = field(default_factory=dict)  # only sent if `StepStateMachine.may_find_fault`
    exchange_us: int = 0  # microseconds from its last microbatch to the end of that all-reduce; reported once
    restorable: tuple[int, ...] = ()  # steps of the checkpoints that it could roll back to; sent with `unchecked`
    changed_at: int = 0  # the last step after which a setting was deliberately changed; sent with `unchecked`
    step_us: int = 0  # microseconds per step; 0 if unknown
    nondeterminism: str = ""  # as in `ProtocolRules`
    items_hash: str | None = None  # hash of the items' results that its microbatches use; None before those begin
    term_size: int = 1  # as in `ProtocolRules`; it is part of the state, so a group that is behind may have another
    share_size: int = 1  # likewise
    reproducible: bool = True  # likewise
    split: SplitInfo | None = None  # None if it can't compute pieces of shares

    @property
    def lineage(self) -> str:
        """The hash that identifies this group's history of committed steps."""
        return self.window[self.step]


def parse_member(p: Participant) -> MemberInfo:
    """Parse and validate the untrusted data that a quorum participant reported about itself.

    Raises:
        ValueError: The participant isn't an outlast group with this protocol version.
    """
    d = p.data
    try:
        if d["format"] != PROTOCOL_VERSION:
            raise ValueError("unsupported protocol version")
        window = {int(s): str(h) for s, h in d["window"].items()}
        if p.step not in window or len(window) > LINEAGE_WINDOW + 1:
            raise ValueError("the lineage window doesn't match the step")
        return MemberInfo(
            name=p.name,
            step=p.step,
            nonce=int(d["nonce"]),
            fingerprint={str(k): str(v) for k, v in d["fingerprint"].items()},
            window=window,
            held=frozenset(from_ranges(d["held"], MAX_LEASED)),
            process_group=None if d["live"] is None else str(d["live"]),
            num_quorums=int(d["asks"]),
            heals=int(d["heals"]),
            failures=int(d["failures"]),
            exclusions=int(d["benched"]),
            ran=bool(d["ran"]),
            floor=int(d["floor"]),
            pace=min(max(int(d["pace"]), 0), 1 << 40),
            cached_from=None if d["kept"] is None else int(d["kept"]),
            catch_ups=int(d["passes"]),
            unresponsive={str(k): int(v) for k, v in d.get("apart", {}).items()},
            address=p.address,
            store=p.store,
            first_update=bool(d.get("young")),
            values={str(k): str(v) for k, v in d.get("values", {}).items()},
            untried=bool(d.get("untried")),
            ranks=int(d.get("ranks", 1)),
            kind=str(d.get("kind", "")),
            trained=int(d.get("trained", 0)),
            machine=str(d.get("machine", "")),
            gradient_hashes={int(u): tuple(map(int, hashes)) for u, hashes in d.get("seen", {}).items()},
            summaries={int(u): tuple(map(Summary.decode, texts)) for u, texts in d.get("summaries", {}).items()},
            verified_steps={str(k): int(v) for k, v in d.get("sound", {}).items()},
            rollbacks={str(k): int(v) for k, v in d.get("barred", {}).items()},
            state_hash=str(d.get("state_hash", "")),
            digest=str(d.get("digest", "")),
            tensor_hashes=str(d.get("tensor_hashes", "")),
            verified=int(d.get("verified", 0)),
            checkpoint=int(d.get("checkpoint", 0)),
            stopping=bool(d.get("stopping")),
            needs_snapshot=bool(d.get("needs_snapshot")),
            unchecked=parse_unchecked(d.get("unchecked", {})),
            exchange_us=min(max(int(d.get("exchange_us", 0)), 0), 1 << 50),
            restorable=tuple(map(int, d.get("restorable", ()))),
            changed_at=int(d.get("changed_at", 0)),
            step_us=min(max(int(d.get("step_us", 0)), 0), 1 << 50),
            nondeterminism=str(d.get("nondeterminism", "")),
            items_hash=None if d.get("items") is None else str(d["items"]),
            term_size=max(int(d.get("term_size", 1)), 1),
            share_size=max(int(d.get("share_size", 1)), 1),
            reproducible=bool(d.get("reproducible", True)),
            split=_parse_split(d["split"]) if d.get("split") else None,
        )
    except (KeyError, TypeError, AttributeError, ValueError, OverflowError) as e:
        raise ValueError(f"{p.name}: {type(e).__name__}: {e}") from None


def _parse_split(fields: Sequence[Any]) -> SplitInfo:
    piece_us, max_pieces, is_checked, obstacle = fields
    return SplitInfo(min(max(int(piece_us), 0), 1 << 50), int(max_pieces), bool(is_checked), str(obstacle))


def conflicting_protocol_version(me: MemberInfo, num_compatible: int, participants: Sequence[Participant]) -> int:
    """Return the protocol version of peers on another outlast release if this group must exit because of it, else 0.

    A group that has just joined always exits. Among groups that started together, the majority stays, and the newer
    version breaks ties.
    """
    others = [p.data.get("format") for p in participants if p.data.get("ran") is True and "fingerprint" in p.data]
    others = [n for n in others if type(n) is int and n != PROTOCOL_VERSION]
    peer_version = max(others, default=0)
    is_outvoted = (len(others), peer_version) > (num_compatible, PROTOCOL_VERSION)
    return peer_version if is_outvoted or not me.ran else 0
