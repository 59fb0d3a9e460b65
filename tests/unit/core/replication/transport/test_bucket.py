"""The bucket transport: verified objects, collectives, outages, and the log of rounds."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from outlast.config.timeouts import Timeouts
from outlast.core.gradients.numerics.codec import CODECS
from outlast.core.replication.healing import round_log
from outlast.core.replication.healing.round_log import Commit
from outlast.core.replication.transport.bucket import BucketExchange, BucketTransport
from outlast.core.replication.transport.bucket_store import BucketStore
from outlast.core.replication.transport.errors import TransportError
from outlast.core.semisync import average
from outlast.core.semisync.outliers import UpdateSize, exclude_outliers
from outlast.trainer.config import FaultTolerance

TIMEOUTS = Timeouts.from_config(FaultTolerance(semi_sync_method="diloco"))


def never() -> None:
    pass


def open_store(location: str | Path, token: str = "secret", lines: list[str] | None = None) -> BucketStore:
    return BucketStore(str(location), token, 60.0, ([] if lines is None else lines).append)


def join(store: BucketStore, rank: int, size: int, missing: Callable[[], str] = str) -> BucketTransport:
    transport = BucketTransport(store, TIMEOUTS, lambda: 3, lambda: False)
    transport.connect("1.2.3/r0", rank, {f"g{i}": "" for i in range(size)}, missing=missing)
    return transport


def exchange_of(transport: BucketTransport) -> BucketExchange:
    return BucketExchange(transport, None, TIMEOUTS, 60.0)


@pytest.mark.parametrize("codec", ["fp32", "int4"])
def test_all_groups_get_the_same_weighted_mean(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, codec: str) -> None:
    monkeypatch.setattr(average, "PART_BYTES", 200)
    weights, values = [3, 0, 5], torch.randn(3, 1000, generator=torch.Generator().manual_seed(0))
    stores = [open_store(tmp_path) for _ in weights]

    def run(rank: int) -> tuple[torch.Tensor, torch.Tensor]:
        exchange, flat, counter = exchange_of(join(stores[rank], rank, 3)), values[rank].clone(), torch.tensor([rank])
        size, judge = UpdateSize(weights[rank], 1.0, 1.0), partial(exclude_outliers, recent=(), names=["w"])
        segments, exact_data = [(len(flat), CODECS[codec])], bytes([rank]) * 450
        *_, sent = average.average_in_bucket_(flat, exact_data, size, judge, segments, exchange)
        assert sent == [b"\0" * 450, b"", b"\2" * 450]
        exchange.add(counter)
        return flat, counter

    with ThreadPoolExecutor(3) as pool:
        results = list(pool.map(run, range(3)))
    decoded = torch.stack([CODECS[codec].decode(CODECS[codec].encode(row), 1000) for row in values])
    expected = (torch.tensor(weights).double() @ decoded.double() / 8).float()
    assert all(torch.equal(flat, expected) and counter == 3 for flat, counter in results)
    assert stores[1].traffic()[0] < 200, "a group without weight uploads no update"


def test_a_wait_ends_when_a_peer_leaves_unless_its_message_is_there(tmp_path: Path) -> None:
    store, one = open_store(tmp_path), torch.ones(1, dtype=torch.int64)
    first = exchange_of(join(store, 0, 2, lambda: "g1: exited"))
    with pytest.raises(TransportError, match="g1: exited"):
        first.add(one.clone())
    exchange_of(join(store, 1, 2, lambda: "g0: exited")).add(total := one.clone())
    assert total == 2

    join(store := open_store(tmp_path / "other"), 1, 2).cancel()
    with pytest.raises(TransportError, match="abandoned"):
        exchange_of(join(store, 0, 2)).add(one.clone())
    with pytest.raises(TransportError, match="1 of 2 groups uploaded nothing"):
        silent = join(open_store(tmp_path / "silent"), 0, 2)
        BucketExchange(silent, None, replace(TIMEOUTS, exchange=0.01), 0.01).add(one.clone())


def test_a_group_logs_a_round_that_the_one_before_it_has_not(tmp_path: Path) -> None:
    store = open_store(tmp_path)
    store.create_message("log/a", "second", never, wait_s=0.01)
    store.create_message("log/a", "third", never, wait_s=3600)
    assert store.get_message("log/a", never) == "second"


@settings(max_examples=60, derandomize=True, deadline=None)
@given(st.lists(st.integers(0, 100), min_size=1, max_size=12), st.integers(0, 100), st.integers(0, 100))
def test_the_log_leads_from_a_state_to_exactly_its_descendants(parents: list[int], start: int, target: int) -> None:
    parent, depth = {i + 1: p % (i + 1) for i, p in enumerate(parents)}, {0: 0}
    for node, above in parent.items():
        depth[node] = depth[above] + 1
    names = [Commit(depth[above], f"h{above}", f"h{node}", 2).name(r) for node, above in parent.items() for r in (0, 1)]
    log, start, target = (
        round_log.commits([*names, "log/.staged", "00000001.x/0.g0"]),
        start % len(depth),
        target % len(depth),
    )

    def from_start(node: int) -> list[str] | None:
        above = None if node in (start, 0) else from_start(parent[node])
        return [] if node == start else None if above is None else [*above, f"h{node}"]

    found = round_log.path(log, depth[start], f"h{start}", f"h{target}")
    assert [commit.lineage for commit in found] == (from_start(target) or [])
    assert len(round_log.path(log, depth[start], f"h{start}")) == max(len(from_start(node) or []) for node in depth)


def test_only_old_rounds_expire_and_records_go_first() -> None:
    old = [Commit(4, "a", "b", 1).name(0), "00000003.key.r0/part", "00000004.state.a.g0.r0/manifest"]
    assert round_log.expired([*old[::-1], Commit(5, "b", "c", 1).name(0), "00000005.key.r0/part", "notes"], 5) == old
