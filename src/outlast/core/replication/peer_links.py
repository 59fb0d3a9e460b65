"""Sets up how a group reaches its peers: over direct connections, or through a bucket, whose code loads on use."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from outlast.config import host_and_port, host_port, job_token, lighthouse_address
from outlast.config.timeouts import Timeouts
from outlast.core.engine.engine import Engine
from outlast.core.events import describe_outage
from outlast.core.network.addresses import open_rank_port, rank_ports
from outlast.core.network.keys import JobKey
from outlast.core.replication.all_reduce import PeerCollectives
from outlast.core.replication.healing.recovery import Recovery
from outlast.core.replication.item_sharing import ItemSharing
from outlast.core.replication.lighthouse.client import LighthouseClient
from outlast.core.replication.lighthouse.heartbeat import Heartbeat
from outlast.core.replication.lighthouse.membership import MembershipWatcher
from outlast.core.replication.transfer.server import PayloadServer
from outlast.core.replication.transport.cross_group import CrossGroupTransport
from outlast.core.replication.transport.path_probe import PathProbe
from outlast.core.replication.transport.rank_network import RankNetwork
from outlast.errors import ConfigError
from outlast.utils.host.sockets import is_loopback, listen, serve_store

if TYPE_CHECKING:
    from outlast.core.replication.healing.bucket_recovery import BucketRecovery
    from outlast.core.replication.transport.bucket_store import BucketStore


@dataclass(frozen=True)
class PeerLinks:
    """A group's means of exchanging updates and state with its peers.

    Attributes:
        membership: Knows which peers have left.
        collectives: Exchanges gradients or rounds.
        recovery: Serves and fetches state.
        items: Divides the items of `step.map` and of evaluations.
        address: Where peers connect to this group's ranks. Empty with a bucket.
        store_address: Where its rendezvous store for NCCL listens, if it has one.
        store: That store, which stops with its last reference.
        network: This rank's listener. None with a bucket.
        transport: The process group between replicas. None with a bucket.
        probe: Tests the paths to peers. None with a bucket.
    """

    membership: MembershipWatcher
    collectives: PeerCollectives
    recovery: "Recovery | BucketRecovery"
    items: ItemSharing
    address: str = ""
    store_address: str = ""
    store: object = None
    network: RankNetwork | None = None
    transport: CrossGroupTransport | None = None
    probe: PathProbe | None = None

    def close(self) -> None:
        """Close the connections to peers, and free this rank's port, which the program's next training may need."""
        for each in (self.network, self.transport, self.probe, self.items):
            if each is not None:
                each.close()


def direct_links(
    engine: Engine, name: str, heartbeat: Heartbeat, timeouts: Timeouts, client: LighthouseClient
) -> PeerLinks:
    """Start the listener through which peers connect to this group. All ranks call this together."""
    ft = engine.config.fault_tolerance
    ranks = engine.ranks
    network = _open_network(engine, name)
    address = network.group_address(ranks.all(str(network.endpoint)))
    transport = CrossGroupTransport(network, timeouts, ft.process_group, ranks.device)
    store = serve_store(listen(ft.host, rank_ports(ft))) if transport.uses_nccl and ranks.rank == 0 else None
    store_address = "" if store is None else host_port(ft.host, store.port)
    membership = MembershipWatcher(
        client, name, str(network.endpoint), timeouts.heartbeat_interval, transport.interrupt, transport.sending
    )
    collectives = PeerCollectives(engine, transport, membership, heartbeat, timeouts)
    recovery = Recovery(engine, heartbeat, timeouts, PayloadServer(network, timeouts.exchange), membership.has_left)
    member = f"{name}/{ranks.rank}" if ranks.rank else name
    items = ItemSharing(member, timeouts, lambda: engine.step, membership.has_left, network)
    probe = PathProbe(network, address, timeouts.connect)
    return PeerLinks(membership, collectives, recovery, items, address, store_address, store, network, transport, probe)


def _open_network(engine: Engine, name: str) -> RankNetwork:
    ft = engine.config.fault_tolerance
    ranks = engine.ranks
    sock, endpoint = open_rank_port(ft, ft.host)
    if token := job_token():
        return RankNetwork(sock, endpoint, name, ranks.rank, JobKey.from_token(token), ft.encrypt)
    key = JobKey(bytes.fromhex(ranks.first(JobKey.generate().secret.hex())))
    return RankNetwork(sock, endpoint, name, ranks.rank, key, encrypts=False, publishes_key=True)


def open_bucket(engine: Engine, name: str, timeouts: Timeouts) -> "BucketStore":
    """Return the objects of `fault_tolerance.bucket`, after checking access to it. All ranks call this together.

    Raises:
        UserError: The bucket can't be used, or a remote lighthouse is used without a token.
    """
    from outlast.core.replication.transport.bucket_store import BucketStore

    ft = engine.config.fault_tolerance
    if not job_token() and not is_loopback(host_and_port(lighthouse_address(ft))[0]):
        raise ConfigError(
            "fault_tolerance.bucket needs OUTLAST_TOKEN, which authenticates the objects in it: set the same secret "
            "at all sites"
        )

    def on_outage(problem: str) -> None:
        event = engine.events.emit("bucket", step=engine.step + 1, path=ft.bucket, why=problem)
        engine.log(f"warning: {describe_outage(event)}" if problem else "the bucket is available again")

    store = BucketStore(ft.bucket, job_token(), timeouts.phase, on_outage)
    engine.ranks.have_first(
        lambda: store.check_access(name.replace(":", ".")), lambda: engine.stop.requested, ft.bucket
    )
    return store


def bucket_links(
    engine: Engine,
    name: str,
    heartbeat: Heartbeat,
    timeouts: Timeouts,
    client: LighthouseClient,
    store: "BucketStore",
    step: Callable[[], int],
) -> PeerLinks:
    """Return links that go through a bucket, and listen on no port. `step` returns the number of commits."""
    from outlast.core.replication.healing.bucket_recovery import BucketRecovery
    from outlast.core.replication.transport.bucket import BucketTransport

    membership = MembershipWatcher(client, name, "", timeouts.heartbeat_interval, lambda _: None)
    transport = BucketTransport(store, timeouts, step, engine.stop.must_abandon_step)
    recovery = BucketRecovery(engine, heartbeat, timeouts, transport, name, membership.missing)
    collectives = PeerCollectives(engine, transport, membership, heartbeat, timeouts)
    return PeerLinks(membership, collectives, recovery, ItemSharing(name, timeouts, step, membership.has_left))
