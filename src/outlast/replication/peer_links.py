"""Sets up how a group reaches its peers: over direct connections, or through a bucket, whose code loads on use."""

import json
import os
import secrets
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from outlast.config import host_and_port, host_port, job_token, lighthouse_address
from outlast.config.timeouts import Timeouts
from outlast.engine.core import Engine
from outlast.errors import ConfigError
from outlast.events import describe_outage
from outlast.replication.all_reduce import PeerCollectives
from outlast.replication.item_sharing import ItemSharing
from outlast.replication.lighthouse.client import LighthouseClient
from outlast.replication.lighthouse.heartbeat import Heartbeat
from outlast.replication.lighthouse.membership import MembershipWatcher
from outlast.replication.recovery import Recovery
from outlast.replication.transfer.server import PayloadServer
from outlast.replication.transport.cross_group import CrossGroupTransport
from outlast.utils.sockets import address_of, is_loopback, listen, serve_store

if TYPE_CHECKING:
    from outlast.replication.bucket_recovery import BucketRecovery
    from outlast.replication.transport.bucket_store import BucketStore


@dataclass(frozen=True)
class PeerLinks:
    """A group's means of exchanging updates and state with its peers.

    Attributes:
        membership: Knows which peers have left.
        collectives: Exchanges gradients or rounds.
        recovery: Serves and fetches state.
        items: Divides the items of `step.map` and of evaluations.
        address: Where peers fetch this group's state. Empty with a bucket.
        store_address: Where its rendezvous store listens. Empty with a bucket.
        store: That store, which stops with its last reference.
        transport: The process group between replicas. None with a bucket.
    """

    membership: MembershipWatcher
    collectives: PeerCollectives
    recovery: "Recovery | BucketRecovery"
    items: ItemSharing
    address: str = ""
    store_address: str = ""
    store: object = None
    transport: CrossGroupTransport | None = None


def direct_links(
    engine: Engine, name: str, heartbeat: Heartbeat, timeouts: Timeouts, client: LighthouseClient
) -> PeerLinks:
    """Start the servers through which peers connect to this group. All ranks call this together."""
    ft, ranks = engine.config.fault_tolerance, engine.ranks
    # Without a job token, anyone who can read the lighthouse's answers can also read the state.
    generated_token = "" if job_token() else ranks.first(secrets.token_hex(16))
    interface = os.environ.get("GLOO_SOCKET_IFNAME", "")  # this rank's, which `configure_network` has chosen
    host = address_of(interface) if interface and interface in ft.interface.split(",") else ft.host
    server = PayloadServer(host, job_token() or generated_token, timeouts.exchange, ft.ports)
    store = serve_store(listen(ft.host, ft.ports))
    store_address = host_port(ft.host, store.port)
    transport = CrossGroupTransport(name, timeouts, ft.process_group, ranks.device, ft.host)
    membership = MembershipWatcher(
        client, name, store_address, timeouts.heartbeat_interval, transport.interrupt, transport.sending
    )
    recovery = Recovery(engine, heartbeat, timeouts, server, membership.has_left)
    ports = {server.port, store.port, host_and_port(lighthouse_address(ft))[1]}
    collectives = PeerCollectives(engine, transport, membership, heartbeat, timeouts, ports)
    address = json.dumps({"ranks": ranks.all(server.address), "token": generated_token})
    member = f"{name}/{ranks.rank}" if ranks.rank else name
    items = ItemSharing(member, timeouts, lambda: engine.step, membership.has_left)
    server.answer = items.serve
    return PeerLinks(membership, collectives, recovery, items, address, store_address, store, transport)


def open_bucket(engine: Engine, name: str, timeouts: Timeouts) -> "BucketStore":
    """Return the objects of `fault_tolerance.bucket`, after checking access to it. All ranks call this together.

    Raises:
        UserError: The bucket can't be used, or a remote lighthouse is used without a token.
    """
    from outlast.replication.transport.bucket_store import BucketStore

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
    from outlast.replication.bucket_recovery import BucketRecovery
    from outlast.replication.transport.bucket import BucketTransport

    membership = MembershipWatcher(client, name, "", timeouts.heartbeat_interval, lambda _: None)
    transport = BucketTransport(store, timeouts, step, engine.stop.must_abandon_step)
    recovery = BucketRecovery(engine, heartbeat, timeouts, transport, name, membership.missing)
    collectives = PeerCollectives(engine, transport, membership, heartbeat, timeouts, set())
    return PeerLinks(membership, collectives, recovery, ItemSharing(name, timeouts, step, membership.has_left))
