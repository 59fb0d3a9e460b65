"""Joining a run: everything through which a replica group trains with its peers."""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, cast

from outlast.config.timeouts import Timeouts
from outlast.core.checkpoint.state_dict import fast_digest
from outlast.core.engine.engine import Engine
from outlast.core.events import last_commit, rollback_log
from outlast.core.replication.all_reduce import PeerCollectives
from outlast.core.replication.deadlines import set_hang_limits
from outlast.core.replication.healing.recovery import Recovery
from outlast.core.replication.healing.state_loader import has_custom_update
from outlast.core.replication.join_declaration import make_rules
from outlast.core.replication.lighthouse.client import LighthouseError
from outlast.core.replication.lighthouse.heartbeat import Heartbeat
from outlast.core.replication.peer_links import PeerLinks, bucket_links, direct_links
from outlast.core.replication.protocol.decisions import Attempt
from outlast.core.replication.protocol.history import ROOT_LINEAGE, History
from outlast.core.replication.protocol.quorum import next_lineage
from outlast.core.replication.protocol.replica import Replica
from outlast.core.replication.protocol.state_machine import StepStateMachine
from outlast.core.replication.quorum_client import LighthouseConnection, QuorumClient
from outlast.core.replication.quorum_warnings import QuorumWarnings
from outlast.core.replication.share_splitting import ShareSplitting

if TYPE_CHECKING:
    from outlast.core.replication.healing.bucket_recovery import BucketRecovery
    from outlast.core.replication.transport.bucket_store import BucketStore
    from outlast.core.semisync.strategy import SemiSync


@dataclass(frozen=True)
class Connection:
    """What a rank has once its group has joined the run.

    Attributes:
        timeouts: The job's timeouts.
        heartbeat: Tells the lighthouse that this group is alive, as long as each phase meets its deadline.
        lighthouse: The connection to the lighthouse.
        links: The listener and the transports between groups.
        quorums: Requests quorums for all ranks.
        replica: The protocol, which decides what this group does next.
        splitting: Finds out whether this group can compute pieces of shares.
        warnings: Logs what is wrong with a quorum or slow in a plan.
    """

    timeouts: Timeouts
    heartbeat: Heartbeat
    lighthouse: LighthouseConnection
    links: PeerLinks
    quorums: QuorumClient
    replica: Replica
    splitting: ShareSplitting
    warnings: QuorumWarnings

    @property
    def protocol(self) -> StepStateMachine:
        """The state of the protocol."""
        return self.replica.protocol

    @property
    def plan(self) -> Attempt:
        """The plan of the current attempt at a step. Use `protocol.plan` where there may be none."""
        assert self.protocol.plan is not None
        return self.protocol.plan

    @property
    def collectives(self) -> PeerCollectives:
        """Exchanges gradients or rounds."""
        return self.links.collectives

    @property
    def recovery(self) -> "Recovery | BucketRecovery":
        """Serves and fetches state."""
        return self.links.recovery

    @property
    def step_recovery(self) -> Recovery:
        """The recovery of synchronous training, which never goes through a bucket."""
        assert isinstance(self.recovery, Recovery)
        return self.recovery


def connect(
    engine: Engine,
    name: str,
    timeouts: Timeouts,
    heartbeat: Heartbeat,
    lighthouse: LighthouseConnection,
    bucket: "BucketStore | None",
    history: History,
) -> Connection:
    """Start this group's listeners, and set up the protocol. All ranks call this together.

    Args:
        engine: The engine, after its resume.
        name: This incarnation's member name.
        timeouts: The job's timeouts.
        heartbeat: This rank's heartbeat, which hasn't started yet.
        lighthouse: A lighthouse that is ready.
        bucket: The bucket through which groups exchange their rounds, or None for direct connections.
        history: The history of the state that the engine has.
    """
    warnings = _make_warnings(engine, name, timeouts, lighthouse)
    if bucket:  # its transport asks for the step only once the protocol below is running
        links = bucket_links(engine, name, heartbeat, timeouts, lighthouse.client, bucket, lambda: protocol.step)
    else:
        links = direct_links(engine, name, heartbeat, timeouts, lighthouse.client)
    quorums = QuorumClient(engine, name, lighthouse, links, heartbeat, timeouts)
    set_hang_limits(engine.ranks, engine.run_dir, name, heartbeat, timeouts)

    window = _initial_window(engine, history)
    rules = make_rules(engine, engine.fingerprint(), name, links.address, links.store_address)
    protocol = StepStateMachine(
        rules, max(window), window, work=engine.sync.work, custom_loop=has_custom_update(engine)
    )
    protocol.load_history(history, engine.last_changed_step, _logged_rollbacks(engine))
    sends_early = engine.config.fault_tolerance.process_group != "nccl"
    packing = links.transport.packer if links.transport else None
    splitting = ShareSplitting(engine.workload, engine.schedule, engine.shares, engine.log, sends_early, packing)
    protocol.split = splitting.describe()
    replica = Replica(protocol, timeouts.quorum_request)
    return Connection(timeouts, heartbeat, lighthouse, links, quorums, replica, splitting, warnings)


def _make_warnings(engine: Engine, name: str, timeouts: Timeouts, lighthouse: LighthouseConnection) -> QuorumWarnings:
    """Return the warnings, which on rank 0 know how far the run had come before this process started."""
    committed_step = lighthouse_step = 0
    if engine.ranks.rank == 0:
        committed_step = last_commit(engine.run_dir)
        if not rollback_log.last_rollback_time(engine.run_dir):  # a rollback may have undone the lighthouse's steps
            with suppress(LighthouseError):  # torchft's lighthouse lacks this call
                lighthouse_step = lighthouse.client.highest_step(name, timeouts.heartbeat)
    return QuorumWarnings(name, engine.log, committed_step, lighthouse_step)


def _initial_window(engine: Engine, history: History) -> dict[int, str]:
    """Return the lineages with which this group joins.

    Where groups may start from different states, the first lineage describes the state, so that the others heal.
    """
    if history.window != {0: ROOT_LINEAGE}:
        return dict(history.window)
    if not engine.sync.is_synchronous:  # heterogeneous hosts may initialize differently
        return {0: cast("SemiSync", engine.sync).outer.hash()}
    if engine.config.fault_tolerance.mixed_hardware:
        return {0: fast_digest(engine.replicated_tensors(), engine.ranks)}
    if counts := engine.shares.counts:  # a group may have been started with another number of shares
        return {0: next_lineage(ROOT_LINEAGE, str(counts))}
    return {0: ROOT_LINEAGE}


def _logged_rollbacks(engine: Engine) -> Mapping[str, int]:
    """Return key -> step for the rollbacks in the run directory's log, equally on all ranks."""
    if engine.config.checkpoint.enable:
        return engine.checkpoints.loader.rollbacks
    return engine.ranks.first({entry.machine: entry.step for entry in rollback_log.read_all(engine.run_dir)})
