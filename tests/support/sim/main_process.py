"""A simulated replica group whose main process keeps a value that no quorum carries.

The value counts the updates that the main process has made. So it equals the step in every leader and in every
checkpoint, unless a change of leader has lost it. Only checkpoints take it to another group.
"""

import random
from dataclasses import replace

from outlast.core.replication.protocol import effects
from sim.model import Snapshot
from sim.process import SimCoroutine
from sim.replica import SimReplica
from sim.scenario import Scenario, draw


def _draw_with_checkpoints(rng: random.Random, exact: bool) -> Scenario:
    scenario = draw(rng, exact)
    return replace(scenario, save_every=scenario.save_every or 3)


class MainProcessReplica(SimReplica):
    """A simulated replica group that checks that no leader and no checkpoint lacks the main process's value."""

    draw = staticmethod(_draw_with_checkpoints)
    count = 0
    is_informed = True
    lacks = ""

    def execute(self, effect: effects.Effect) -> SimCoroutine:
        """Simulate an effect, and tell the protocol what this group knows of the main process afterwards."""
        result = yield from super().execute(effect)
        if isinstance(result, effects.QuorumResult):
            at_step = [p.data for p in result.participants if p.step == self.step and p.name != self.name]
            self.is_informed |= any(data.get("leads") and data.get("is_informed") for data in at_step)
        self.protocol.record_main_process(self.is_informed, self.lacks)
        return result

    def update(self, effect: effects.ApplyUpdate) -> SimCoroutine:
        """Apply a step's update, and count it if this group leads."""
        self.is_informed = self.replica.is_leader
        if self.replica.is_leader:
            self._check("leads an update")
            self.count += 1
        else:
            self.lacks = "the count"
        return (yield from super().update(effect))

    def heal(self, effect: effects.FetchState) -> SimCoroutine:
        """Load the state of a peer, which may be a follower."""
        result = yield from super().heal(effect)
        if isinstance(result, effects.FetchResult):
            self.is_informed = False
            self.lacks = "the count"
        return result

    def save(self) -> SimCoroutine:
        """Write a checkpoint."""
        self._check("writes a checkpoint")
        yield from super().save()

    def make_snapshot(self) -> Snapshot:
        """Return a copy of the simulated training state, with this process's count."""
        return replace(super().make_snapshot(), extra=self.count)

    def install(self, snapshot: Snapshot) -> None:
        """Replace the simulated training state and the count."""
        super().install(snapshot)
        self.count = snapshot.extra or 0

    def _check(self, action: str) -> None:
        if self.count != self.step:
            self.world.fail("main", f"{self.name} {action} after step {self.step}, but has counted {self.count}")
