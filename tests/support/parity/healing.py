"""A heal between two runs in one process, one after the other.

The protocol, the snapshots, the transfer over a loopback socket and the replay of missed updates are the real ones.
Only the lighthouse and the all-reduce are replaced: each group is alone in its quorums.
"""

import math
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any
from unittest import mock

from listeners import address_of
from lone_group import LoneGroup

from outlast.core.replication.protocol import effects
from outlast.core.replication.protocol.decisions import Heal, Replay
from outlast.core.replication.protocol.replica import EffectGenerator, Replica
from outlast.core.replication.protocol.state_machine import StepStateMachine


class SolitaryGroup(LoneGroup):
    """A replica group whose quorums contain no other group."""

    num_groups = 2  # so that it accumulates during backward, as a group with peers does

    def __enter__(self) -> "SolitaryGroup":
        return self

    def __exit__(self, *error: object) -> None:
        """Keep serving: the joining group runs later."""

    def will_heal(self) -> bool:
        return False

    def has_live_peers(self) -> bool:
        return False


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
                    effect = effects.ServeState(effect.active, ("g1:joiner",))
                    heal._lineage = self.connection.protocol.lineage
                return super().perform(effect)

        with self._coordinator(Donor):
            yield

    @contextmanager
    def joining(self, replays: bool) -> Iterator[None]:
        """Context manager for the joining run. It loads the state, and may replay the donor's later updates."""
        donor = self.groups[0]
        address = {donor.name: address_of(donor.server.network)}
        common = {"away": False, "reason": "", "microbatches": frozenset(), "worthwhile_s": 0.0}
        actions = [Heal(address, self.step, self._lineage, **common)]
        if replays and (donor.recovery.first_kept_step or math.inf) <= self.step + 1:
            actions.append(Replay(address, donor.engine.step, donor.connection.protocol.lineage, **common))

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

            def perform(self, effect: effects.Effect) -> Any:
                has_failed = isinstance(effect, effects.Emit) and effect.kind == "heal_failed"
                assert not has_failed, f"the heal failed: {effect.fields['cause']}"
                return super().perform(effect)

        with self._coordinator(Joiner):
            yield

    def close(self) -> None:
        for group in self.groups:
            if group.driver:
                group.server.network.close()

    @contextmanager
    def _coordinator(self, cls: type[SolitaryGroup]) -> Iterator[None]:
        def build(engine: Any) -> SolitaryGroup:
            self.groups.append(cls(engine))
            return self.groups[-1]

        with ExitStack() as stack:
            stack.enter_context(mock.patch("outlast.core.engine.factory.LocalCoordinator", build))
            if "outlast.lightning.session" in sys.modules:  # it exchanges the batches' effects only when launched
                stack.enter_context(mock.patch("outlast.lightning.session._is_replicated", return_value=True))
            yield
