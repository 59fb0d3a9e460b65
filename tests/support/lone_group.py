"""A replica group that is alone in every quorum, for tests of heals within one process.

The protocol, the snapshots and the transfer over a loopback socket are the real ones. Only the lighthouse, the
heartbeat and the all-reduce are replaced.
"""

import itertools
import math
from contextlib import nullcontext
from functools import cached_property
from types import SimpleNamespace
from typing import Any

from listeners import open_network

from outlast.core.engine.interfaces import Coordinator, Workers
from outlast.core.replication.connection import Connection
from outlast.core.replication.coordinator import ReplicatedCoordinator
from outlast.core.replication.deadlines import Deadlines
from outlast.core.replication.healing.recovery import Recovery
from outlast.core.replication.protocol import effects
from outlast.core.replication.protocol.member_info import ProtocolRules
from outlast.core.replication.protocol.replica import Replica
from outlast.core.replication.protocol.state_machine import StepStateMachine
from outlast.core.replication.quorum_warnings import QuorumWarnings
from outlast.core.replication.share_splitting import ShareSplitting
from outlast.core.replication.transfer.server import PayloadServer


def unlimited(*args: Any, **kwargs: Any) -> Any:
    return nullcontext()


class LoneGroup(ReplicatedCoordinator):
    """A coordinator whose `server` and `recovery` can be used before its first step."""

    heartbeat = SimpleNamespace(**dict.fromkeys(("phase", "microbatch", "away", "expect", "stop"), unlimited))

    @cached_property
    def server(self) -> PayloadServer:
        return PayloadServer(open_network(self.name), 60.0)

    @cached_property
    def recovery(self) -> Recovery:
        return Recovery(self.engine, self.heartbeat, self.timeouts, self.server)

    def join(self) -> Connection:
        engine, spec, numbers = self.engine, self.engine.workload.spec, itertools.count(1)
        quorums = SimpleNamespace(
            name_hosts=lambda text: text,
            request=lambda effect: effects.QuorumResult(f"{next(numbers)}.0", [effect.request]),
            requested_at=0.0,
        )
        collectives = SimpleNamespace(
            deadlines=Deadlines(self.timeouts, engine.schedule),
            position=(0, 1),
            disconnect=lambda: None,
            connect=lambda effect, plan: None,
            reduce=lambda effect, plan, overlaps: engine.reduce_gradients(None, effect.seal),
            link_rate=lambda: math.inf,
        )
        items = SimpleNamespace(forget=lambda *_: None)
        links = SimpleNamespace(
            collectives=collectives, recovery=self.recovery, items=items, transport=None, network=None
        )
        rules = ProtocolRules(self.name, spec.microbatches, engine.total_steps, 1, 1, True, {})
        replica = self.build_member(StepStateMachine(rules, custom_loop=spec.is_user_program))
        warnings = QuorumWarnings(self.name, engine.log)
        splitting = ShareSplitting(engine.workload, engine.schedule, engine.shares, engine.log)
        return Connection(self.timeouts, self.heartbeat, None, links, quorums, replica, splitting, warnings)

    def build_member(self, protocol: StepStateMachine) -> Replica:
        return Replica(protocol, 60.0)

    def workers(self, are_ranks: bool) -> Workers:
        return Coordinator.workers(self, are_ranks)

    def warm_up(self) -> None:
        pass
