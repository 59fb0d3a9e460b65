"""A heal between two runs in one process, one after the other.

The protocol, the snapshots, the transfer over a loopback socket and the replay of missed updates are the real ones.
Only the lighthouse and the all-reduce are replaced: each group is alone in its quorums.
"""

import json
import math
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from types import SimpleNamespace
from typing import Any
from unittest import mock

from outlast.config.launch_context import LaunchContext
from outlast.config.rank_plan import RankPlan
from outlast.replication.coordinator import ReplicatedCoordinator
from outlast.replication.deadlines import Deadlines
from outlast.replication.protocol import effects
from outlast.replication.protocol.decisions import Heal, Replay
from outlast.replication.protocol.member_info import ProtocolRules
from outlast.replication.protocol.replica import EffectGenerator, Replica
from outlast.replication.protocol.state_machine import StepStateMachine
from outlast.replication.recovery import Recovery
from outlast.replication.transfer.server import PayloadServer

TOKEN = "parity"


class SolitaryGroup(ReplicatedCoordinator):
    """A replica group whose quorums contain no other group."""

    num_groups = 2  # so that it accumulates during backward, as a group with peers does

    def __enter__(self) -> "SolitaryGroup":
        def unlimited(*args: Any, **kwargs: Any) -> Any:
            return nullcontext()

        self.heartbeat = SimpleNamespace(**dict.fromkeys(("phase", "microbatch", "away", "expect", "stop"), unlimited))
        return self

    def __exit__(self, *error: object) -> None:
        """Keep serving: the joining group runs later."""

    def will_heal(self) -> bool:
        return False

    def has_live_peers(self) -> bool:
        return False

    def join(self) -> Replica:
        engine, spec = self.engine, self.engine.workload.spec
        self.quorums = SimpleNamespace(
            request=lambda effect: effects.QuorumResult("1.0", [effect.request]), requested_at=0.0
        )
        self.collectives = SimpleNamespace(
            deadlines=Deadlines(self.timeouts, engine),
            position=(0, 1),
            disconnect=lambda: None,
            connect=lambda effect, plan: None,
            reduce=lambda effect, plan, overlaps: engine.reduce_gradients(None, effect.seal),
            link_rate=lambda: math.inf,
            expected_rate=lambda: math.inf,
        )
        self.server = PayloadServer("127.0.0.1", TOKEN, 60.0)
        self.recovery = Recovery(engine, self.heartbeat, self.timeouts, self.server)
        self.items = SimpleNamespace(forget=lambda *_: None)
        rules = ProtocolRules(self.name, spec.microbatches, engine.total_steps, 1, 1, True, {})
        self.replica = self.build_member(StepStateMachine(rules, custom_loop=spec.is_user_program))
        return self.replica

    def build_member(self, protocol: StepStateMachine) -> Replica:
        return Replica(protocol, 60.0)


class InProcessHeal:
    """Makes one run the donor of the state after `step`, and a later run the group that heals from it."""

    _outlast_untracked = True

    def __init__(self, step: int) -> None:
        self.step = step
        self.groups: list[SolitaryGroup] = []
        self._lineage = ""

    @contextmanager
    def donating(self) -> Iterator[None]:
        """Context manager for the donor's run."""
        heal = self

        class Donor(SolitaryGroup):
            def perform(self, effect: effects.Effect) -> Any:
                if isinstance(effect, effects.ServeState) and self.engine.step == heal.step:
                    effect, heal._lineage = effects.ServeState(effect.active, ("g1:joiner",)), self._protocol.lineage
                return super().perform(effect)

        with self._coordinator(Donor):
            yield

    @contextmanager
    def joining(self, replays: bool) -> Iterator[None]:
        """Context manager for the joining run. It loads the state, and may replay the donor's later updates."""
        donor = self.groups[0]
        address = {donor.name: json.dumps({"ranks": [donor.server.address], "token": TOKEN})}
        common = {"away": False, "reason": "", "units": frozenset(), "worthwhile_s": 0.0}
        actions = [Heal(address, self.step, self._lineage, **common)]
        if replays and (donor.recovery.first_kept_step or math.inf) <= self.step + 1:
            actions.append(Replay(address, donor.engine.step, donor._protocol.lineage, **common))

        class HealingMember(Replica):
            def run(self) -> EffectGenerator:
                for action in actions:
                    self.protocol.heal = action
                    yield from self.heal(action)
                self.action = self.protocol.begin()
                yield from super().run()

        class Joiner(SolitaryGroup):
            def build_member(self, protocol: StepStateMachine) -> Replica:
                return HealingMember(protocol, 60.0)

            def emit(self, kind: str, fields: Any) -> None:
                assert kind != "heal_failed", f"the heal failed: {fields['cause']}"
                super().emit(kind, fields)

        with self._coordinator(Joiner):
            yield

    def close(self) -> None:
        for group in self.groups:
            if group.replica:
                group.server.close(0.0, 0.0)

    @contextmanager
    def _coordinator(self, cls: type[SolitaryGroup]) -> Iterator[None]:
        def build(engine: Any) -> SolitaryGroup:
            self.groups.append(cls(engine))
            return self.groups[-1]

        with ExitStack() as stack:
            stack.enter_context(mock.patch("outlast.engine.factory.LocalCoordinator", build))
            if "outlast.lightning.session" in sys.modules:  # it exchanges the batches' effects only when launched
                stack.enter_context(
                    mock.patch("outlast.lightning.session.launch_context", LaunchContext(RankPlan(incarnation="life")))
                )
            yield
