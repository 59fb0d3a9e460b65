"""The parts of a divided evaluation: its windows and its queues."""

import pytest

from outlast.config.fault_tolerance import FaultToleranceSettings
from outlast.config.timeouts import Timeouts
from outlast.core.replication import item_sharing
from outlast.core.replication.item_sharing import ItemSharing, Key
from outlast.core.replication.protocol import evaluation
from outlast.core.replication.protocol.evaluation import BlockResult, EvaluationWindows, find_excessive_cost
from outlast.core.replication.protocol.items import ItemQueue, ItemRequest


@pytest.mark.parametrize(("num_batches", "num_workers"), [(80, 4), (7, 4), (2, 8), (1001, 3)])
def test_the_workers_get_equally_many_batches(num_batches: int, num_workers: int) -> None:
    blocks = EvaluationWindows(num_batches, num_workers).blocks()
    counts = [sum(map(len, blocks[worker::num_workers])) for worker in range(num_workers)]
    assert [index for block in blocks for index in block] == [*range(num_batches)] and max(counts) - min(counts) <= 1


def test_a_worker_gets_its_prefetched_blocks_and_then_the_last_ones() -> None:
    queue, request = ItemQueue(5, 10.0), ItemRequest("g1", {}, preferred=[1, 3])
    assert [queue.on_request(request, 0.0).item for _ in range(6)] == [1, 3, 4, 2, 0, None]


def test_large_results_shorten_the_next_window(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(evaluation, "WINDOW_BYTES", 200)
    windows = EvaluationWindows(800, 2)
    windows.advance(windows.merge([BlockResult([bytes(10)] * 3)] * len(windows.blocks())))
    assert [index for block in windows.blocks() for index in block] == [*range(3, 13)]


def test_a_host_drops_old_windows_but_not_the_results_of_map(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(item_sharing, "MAX_EARLIER_BYTES", 15)
    host = ItemSharing("g0", Timeouts.from_config(FaultToleranceSettings()), lambda: 0, lambda _: False)
    keys = [Key(1, "map", 1), *(Key(1, name, 1, is_window=True) for name in "abc")]
    messages = [item_sharing._encode({**vars(ItemRequest("g1", {0: bytes(10)})), "key": [*key]}) for key in keys]
    assert all(map(host.serve, messages))
    assert [bool(host.serve(message)) for message in messages] == [True, False, True, True]


def test_an_evaluation_is_divided_only_if_that_saves_time() -> None:
    assert not find_excessive_cost(4, compute_s=100, send_s=10, check_s=1)
    assert "sending" in find_excessive_cost(4, compute_s=100, send_s=20, check_s=1)
    assert "checking" in find_excessive_cost(4, compute_s=1, send_s=0, check_s=1)
