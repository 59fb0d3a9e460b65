"""The coordinator of a run with a single replica group."""

from collections.abc import Iterator

from outlast.core.engine.engine import Engine
from outlast.core.engine.interfaces import Coordinator
from outlast.core.engine.step_plan import StepPlan


class LocalCoordinator(Coordinator):
    """A `Coordinator` without peers: this group computes every microbatch."""

    def __init__(self, engine: Engine) -> None:
        self.engine = engine
        self.num_exchanging_ranks = engine.ranks.size

    def __iter__(self) -> Iterator[StepPlan]:
        while self.engine.has_next_step():
            yield from self.engine.sync.local_steps()
