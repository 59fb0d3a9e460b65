"""Semi-synchronous training of several groups in one process. Only the network is replaced.

Each group is a trainer in its own thread. One thread runs at a time, so it has torch's global RNG to itself, and the
result doesn't depend on the scheduling.
"""

import dataclasses
import threading
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

from torch import Tensor

from outlast.core.checkpoint.state_dict import StoredState
from outlast.core.engine.local_coordinator import LocalCoordinator
from outlast.core.events import EventLog, to_ranges
from outlast.core.gradients.exchange.interface import Exchange, Wait
from outlast.core.semisync.strategy import SemiSync
from outlast.trainer import Trainer
from outlast.trainer.config import Config


class ThreadWorld:
    """A fixed number of threads that take turns, and can gather values from each other."""

    def __init__(self, size: int) -> None:
        self.size = size
        self._turn = threading.Condition()
        self._error: BaseException | None = None
        self._gathered: defaultdict[int, dict[int, Any]] = defaultdict(dict)

    def run[T](self, work: Callable[["ThreadExchange"], T]) -> list[T]:
        """Call `work` in each thread, and return the results by rank. The first exception ends all of them."""

        def run_rank(rank: int) -> T:
            with self._turn:
                try:
                    return work(ThreadExchange(self, rank))
                except BaseException as e:
                    self._error = self._error or e
                    self._turn.notify_all()
                    raise

        with ThreadPoolExecutor(self.size) as pool:
            futures = [pool.submit(run_rank, rank) for rank in range(self.size)]
        if self._error:
            raise self._error
        return [future.result() for future in futures]

    def all_gather[T](self, sequence_number: int, rank: int, value: T) -> list[T]:
        """Return every thread's value for one collective. The other threads run while this one waits."""
        values = self._gathered[sequence_number]
        values[rank] = value
        self._turn.notify_all()
        self._turn.wait_for(lambda: self._error or len(values) == self.size)
        if self._error:
            raise RuntimeError("another group failed") from self._error
        return [values[r] for r in range(self.size)]


class ThreadExchange(Exchange):
    """An `Exchange` between threads. Data is copied only when it is waited for, the latest that a network could."""

    def __init__(self, world: ThreadWorld, rank: int) -> None:
        self._world = world
        self.rank = rank
        self.size = world.size
        self.sent_bytes = 0
        """The bytes sent by `swap`."""
        self._collectives = 0

    def _all_gather[T](self, value: T) -> list[T]:
        self._collectives += 1
        return self._world.all_gather(self._collectives, self.rank, value)

    def add(self, tensor: Tensor) -> None:
        parts = self._all_gather(tensor.clone())
        tensor.copy_(sum(parts[1:], parts[0]))

    def swap(self, give: Sequence[Tensor], take: Sequence[Tensor]) -> Wait:
        def wait() -> None:
            for r, given in enumerate(self._all_gather(give)):
                if r != self.rank:
                    take[r].copy_(given[self.rank])
                    self.sent_bytes += give[r].nbytes
            self._all_gather(None)  # only now may the senders overwrite their buffers

        return wait


class ThreadCoordinator(LocalCoordinator):
    """Connects one trainer to the others in this process."""

    def __init__(self, trainer: Trainer) -> None:
        super().__init__(trainer._outlast_engine)
        assert isinstance(self.engine.sync, SemiSync)
        common = trainer.events.common
        self.trainer = trainer
        self.sync = self.engine.sync
        self.name = f"g{common['group']}:{common['life']}"
        self.is_leader = common["group"] == 0
        self._exchange = ThreadExchange(ThreadWorld(1), 0)
        self.engine.coordinator = self

    def run_round(self, exchange: ThreadExchange, leases: Mapping[str, Collection[int]]) -> None:
        """Run one round together with the other groups in `leases`, which call this at the same time."""
        self.num_groups = len(leases)
        self._exchange = exchange
        for plan in self.sync.inner_steps(sorted(leases[self.name])):
            self.engine.plan = plan
            self.trainer.train_step()
        totals = self.sync.reduce(exchange, 0)
        by = {name: to_ranges(indices) for name, indices in leases.items()}
        self.sync.commit(totals, by=by, sent_bytes=exchange.sent_bytes)

    def submit[T](self, work: Callable[[Exchange], T]) -> Future[T]:
        """Exchange immediately, which gives the same result as an overlapped exchange."""
        future = Future[T]()
        future.set_result(work(self._exchange))
        return future


class InProcessGroups:
    """`fault_tolerance.group_size` trainers, each resumed from the run directory."""

    def __init__(self, config: Config, trainer_class: type[Trainer] = Trainer) -> None:
        self.trainers: list[Trainer] = []
        for i in range(config.fault_tolerance.group_size):
            ft = dataclasses.replace(config.fault_tolerance, replica_id=i)
            events = EventLog(config.job.run_dir, f"g{i}.local", group=i, life="local", rank=0)
            self.trainers.append(trainer_class(dataclasses.replace(config, fault_tolerance=ft), events))
        self.coordinators = [ThreadCoordinator(trainer) for trainer in self.trainers]
        for trainer in self.trainers:
            trainer.begin()

    def train(self) -> None:
        """Run all remaining rounds."""
        while self.trainers[0].more():
            self.round()
        for trainer in self.trainers:
            trainer.finish()

    def round(self, absent: Collection[int] = ()) -> None:
        """Run one round without the `absent` groups, which have to `heal` before they take part again."""
        present = [coordinator for i, coordinator in enumerate(self.coordinators) if i not in absent]
        leases = present[0].sync.work.assign({}, [coordinator.name for coordinator in present])
        ThreadWorld(len(present)).run(lambda exchange: present[exchange.rank].run_round(exchange, leases))

    def heal(self, joiner: int, donor: int) -> None:
        """Copy one group's state to another, as a heal does."""
        target = self.coordinators[joiner].engine
        source = self.coordinators[donor].engine
        target.state.load(StoredState.in_memory(self.coordinators[donor].name, *source.export_state()))
        target.discard()
        target.step = source.step
        target.load_metadata(source.metadata())
