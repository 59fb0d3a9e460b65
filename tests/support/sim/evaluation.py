"""A simulated replica group that evaluates in each update. It models `frameworks/evaluation/divider.py`."""

import json
import random
from collections.abc import Sequence
from dataclasses import replace

from outlast.core.replication.protocol.evaluation import BlockResult, EvaluationWindows
from outlast.core.replication.protocol.items import ItemClient
from sim.items import Key, QueueReplica
from sim.model import mix
from sim.process import SimCoroutine
from sim.scenario import Scenario, draw


class EvaluatingReplica(QueueReplica):
    """A custom loop whose evaluations the groups divide. A batch with an obstacle changes the later ones' results."""

    windows_type = EvaluationWindows
    obstacle_period = 24
    """About one of this many batches has an obstacle. With 0, none has."""

    @staticmethod
    def draw(rng: random.Random, exact: bool) -> Scenario:
        """Draw random parameters for a run, in which `items` is the number of an evaluation's batches."""
        base = draw(rng, exact)
        return replace(base, items=rng.randint(1, 24), fault_p=base.fault_p / 3)

    def after_update(self) -> SimCoroutine:
        """Evaluate, also in a replayed step, and check that the results are those of running the batches in order."""
        if self.evaluates_alone():
            yield from self._evaluate(f"{self.state} callback", mix(self.state, 1))
        yield from self._evaluate(f"{self.state} trainer", self.state)

    def evaluates_alone(self) -> bool:
        """Return whether a callback starts an evaluation that the other groups don't."""
        return self.replica.is_leader and self.step % 3 == 0

    def _evaluate(self, name: str, weights: int) -> SimCoroutine:
        count = self.world.scenario.items
        results = list[bytes]()
        windows = self.windows_type(count, len(self.protocol.peers))
        while len(results) < count:
            stop = count
            if blocks := windows.blocks():
                window = windows.merge((yield from self._divide(name, weights, blocks)))
                windows.advance(window)
                results = [*results, *window.records]
                stop = windows.start
            for index in range(len(results), stop):
                results.append((yield from self._compute_batch(weights, index, num_done=index)))
        expected = [self._result(weights, index, num_done=index) for index in range(count)]
        if results != expected:
            self.world.fail("evaluation", f"{self.name} has wrong results in its evaluation of step {self.step + 1}")

    def _divide(self, name: str, weights: int, blocks: Sequence[range]) -> SimCoroutine:
        """Return the results of a window's blocks."""
        peers = [*self.protocol.peers]
        preferred = range(peers.index(self.name) if self.name in peers else 0, len(blocks), len(peers))

        def compute_block(item: int) -> SimCoroutine:
            records = list[str]()
            for index in blocks[item]:
                if self._has_obstacle(weights, index):
                    self.world.event_counts["obstacle"] += 1
                    return json.dumps([records, "a batch changes the program"]).encode()
                records.append((yield from self._compute_batch(weights, index, blocks[0].start)).decode())
            return json.dumps([records, ""]).encode()

        client = ItemClient(self.name, peers, len(blocks), preferred)
        encoded = yield from self.take_items(self.window_key(name, blocks), client, compute_block)
        return [BlockResult([*map(str.encode, records)], obstacle) for records, obstacle in map(json.loads, encoded)]

    def window_key(self, name: str, blocks: Sequence[range]) -> Key:
        """Return the key of a window's queue."""
        return self.step + 1, f"{name} {blocks[0].start}:{blocks[-1].stop}", len(blocks)

    def _compute_batch(self, weights: int, index: int, num_done: int) -> SimCoroutine:
        yield self.microbatch_s * self.world.between(0.15, 0.2)
        self.world.event_counts["evaluated batch"] += 1
        return self._result(weights, index, num_done)

    def _result(self, weights: int, index: int, num_done: int) -> bytes:
        """Return a batch's result in a program that has the effects of the first `num_done` batches."""
        num_changes = sum(self._has_obstacle(weights, earlier) for earlier in range(num_done))
        return f"{weights} {index} {num_changes}".encode()

    def _has_obstacle(self, weights: int, index: int) -> bool:
        return self.obstacle_period > 0 and mix(weights, index) % self.obstacle_period == 0
