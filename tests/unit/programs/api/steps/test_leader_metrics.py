"""A follower never continues without a metric that the main process would have sent."""

from types import SimpleNamespace
from typing import Any

import pytest

from outlast.core.gradients import side_values
from outlast.errors import StorageError
from outlast.programs.api.steps.leader_metrics import LeaderMetrics


def follower(*results: dict[str, float] | None) -> LeaderMetrics:
    """Return the metrics of a process whose leader has these results in turn. None stands for its loss."""
    answers = iter([result and side_values.join([side_values.encode(result)]) for result in results])
    coordinator = SimpleNamespace(result_of_leader=lambda *_: next(answers))
    engine = SimpleNamespace(sync=SimpleNamespace(is_synchronous=True), coordinator=coordinator, is_replay=False)
    loop: Any = SimpleNamespace(engine=engine)
    sequence: Any = SimpleNamespace(current=SimpleNamespace(_count_call=lambda _: 0), is_stopping=False)
    return LeaderMetrics(loop, sequence)


def test_a_leader_that_is_lost_with_a_metric_of_its_own_causes_a_restart() -> None:
    metrics = follower({"loss": 1.0, "f1": 0.5}, None)
    assert metrics.missing("evaluation", {"loss": 1.0}, monitored=()) == {"f1": 0.5}
    with pytest.raises(StorageError, match="before it sent f1"):
        metrics.missing("evaluation", {"loss": 2.0}, monitored=())


def test_a_leader_without_such_a_metric_is_replaced_at_once() -> None:
    metrics = follower({"loss": 1.0}, None)
    assert [metrics.missing("evaluation", {"loss": 1.0}, monitored=["loss"]) for _ in range(2)] == [{}, {}]
