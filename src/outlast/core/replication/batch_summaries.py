"""The exchange in which each group tells the others about the batches that it has read for a step.

It follows the script's code at the top of the step, which may change the data, so a summary is never out of date.

A batch's *summary* is its size, and its number of targets if each loss is divided by those of the whole step. If the
exchange fails, so does the attempt.
"""

import time
from collections import deque
from collections.abc import Sequence
from statistics import median_low

import torch

from outlast.core.engine.engine import Engine
from outlast.core.engine.workload import BatchSummary
from outlast.core.gradients.exchange.interface import Exchange
from outlast.core.replication.connection import Connection
from outlast.core.replication.protocol import effects
from outlast.core.replication.protocol.effects import Failed


class SummaryExchange:
    """Performs `ExchangeSummaries`, and tells the protocol what it needs to know of the front end's data.

    Attributes:
        read_s: The seconds that the current attempt has spent reading each microbatch's batch for its summary.
    """

    def __init__(self, engine: Engine, connection: Connection) -> None:
        self._engine = engine
        self._connection = connection
        self.read_s: dict[int, float] = {}
        self._recent_read_s = deque[float](maxlen=20)

    def finish_attempt(self) -> None:
        """Record for the next quorum request whether the front end needs summaries, and lets its batches move."""
        workload = self._engine.workload
        protocol = self._connection.protocol
        self.read_s = {}
        if batches := workload.batches:
            protocol.needs_targets = batches.count_targets is not None
            protocol.keeps_batches = batches.has_fixed_shards or not workload.has_independent_microbatches
            protocol.read_us = round(1e6 * median_low(self._recent_read_s or [0]))

    def perform(self, effect: effects.ExchangeSummaries) -> tuple[int, ...] | Failed:
        """Exchange the summaries, and return the size of each microbatch. All ranks call this together."""
        engine = self._engine
        connection = self._connection
        slots = [task.index for task in engine.rank_tasks(effect.microbatches) if not task.is_padding]
        own = [[slot, *summary] for slot, summary in zip(slots, self._summarize(slots), strict=True)]
        with connection.heartbeat.microbatch(connection.collectives.deadlines.microbatch_s(0)):
            of_group = {slot: BatchSummary(*summary) for rows in engine.ranks.all(own) for slot, *summary in rows}
        summaries = self._gather(of_group)
        if summaries is None:
            wait_s = connection.timeouts.heartbeat_interval / 5
            gone = connection.links.membership.missing(connection.plan.active, wait_s)
            return Failed(engine.ranks.first(gone) or "the groups couldn't exchange the summaries of their batches")
        if batches := engine.workload.batches:
            batches.receive(summaries)
        return tuple(summary.size for summary in summaries)

    def _summarize(self, slots: Sequence[int]) -> list[BatchSummary]:
        """Read the batches of this rank's microbatches, and return their summaries."""
        connection = self._connection
        batches = self._engine.workload.batches
        self.read_s = {}
        if batches is None:
            return [BatchSummary()] * len(slots)
        batches.assign(slots, for_summaries=True)
        summaries: list[BatchSummary] = []
        for slot in slots:
            limit_s = connection.collectives.deadlines.microbatch_s(slot)
            began_at = time.perf_counter()
            with connection.heartbeat.microbatch(limit_s, step=connection.protocol.step):
                summaries.append(batches.summarize(slot))
            self.read_s[slot] = time.perf_counter() - began_at
        self._recent_read_s.extend(self.read_s.values())
        return summaries

    def _gather(self, of_group: dict[int, BatchSummary]) -> list[BatchSummary] | None:
        """Return the summaries of all microbatches, given this group's, or None if the exchange fails."""
        ranks = self._engine.ranks
        connection = self._connection
        plan = self._connection.plan
        rows = [[0, 0, 0]] * connection.protocol.rules.num_microbatches  # one group fills each, so a sum gathers them
        for slot, (size, num_targets) in of_group.items():
            rows[slot] = [1, size, -1 if num_targets is None else num_targets]

        def add(peers: Exchange) -> list[list[int]]:
            table = torch.tensor(rows, dtype=torch.int64, device="cpu")
            if ranks.rank == 0 and peers.size > 1 and not connection.links.membership.missing(plan.active):
                peers.add(table.view(-1))
            return table.tolist()

        gathered = ranks.first(connection.collectives.exchange(add, max(map(len, plan.assignment.values()))))
        if gathered is None or any(count != 1 for count, _, _ in gathered):
            return None
        return [BatchSummary(size, None if num_targets < 0 else num_targets) for _, size, num_targets in gathered]
