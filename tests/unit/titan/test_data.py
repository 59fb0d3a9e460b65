"""The shards, saved positions and fingerprint of a torchtitan job's data."""

import pytest

from outlast.core.replication.protocol.leases import LeaseTable
from outlast.programs.data.streams.seekable import is_kept
from outlast.titan.data_fingerprint import BLOCK_BYTES, hash_files
from outlast.titan.data_layout import ReadingShare, RoundLayout


@pytest.mark.parametrize("steps", [3, 12, 14])
def test_each_semi_synchronous_group_reads_its_own_shard_in_order(steps):
    groups, read = ["a", "b", "c"], [[], [], []]
    table = LeaseTable(total=steps * 2 * 3, microbatches_per_step=2, groups=3, round_steps=4)
    layout = RoundLayout(shards=3, lease=8, total=table.total)
    for total in (table.total, table.total + 48):  # the run is extended by two rounds
        table = LeaseTable(total, 2, 3, 4, fresh=table.fresh)
        while table.left:
            leases = table.assign({}, groups)
            for places, name in zip(read, groups, strict=True):
                places += map(layout.locate, table.microbatches_at(sorted(leases[name])))
            table = table.commit(frozenset().union(*leases.values()))
    assert read == [[(shard, index) for index in range(steps * 2 + 16)] for shard in range(3)]


def test_few_positions_are_kept_and_one_is_near_every_rollback():
    kept = []
    for index in range(33, 32 * 3000, 32):
        kept = [*(earlier for earlier in kept if is_kept(earlier, index)), index]
    assert len(kept) < 30
    for distance in range(32, 60_000, 997):
        target = kept[-1] - distance
        assert target - max(index for index in kept if index <= target) <= distance


def test_a_large_dataset_is_hashed_by_its_sizes_and_spaced_blocks(tmp_path):
    def hashed(contents):
        (tmp_path / "data.json").write_bytes(contents)
        return hash_files([tmp_path / "data.json"], max_bytes=2 * BLOCK_BYTES)

    zeros = bytes(4 * BLOCK_BYTES)
    assert len({hashed(zeros * 2), hashed(zeros * 2 + b"1"), hashed(zeros + b"1" + zeros[1:])}) == 3


@pytest.mark.parametrize(("reading_s", "groups", "num_lines"), [(0.3, 4, 1), (0.3, 1, 0), (0.05, 4, 0)])
def test_shards_are_suggested_once_if_they_would_save_time(reading_s, groups, num_lines):
    share, lines = ReadingShare(), []
    for second in range(100):
        share.begin_step(float(second))
        lines += filter(None, [share.hint(groups)])
        share.add(reading_s)
    assert len(lines) == num_lines
    assert all("takes 30% of a step" in line and "data_shards=4" in line for line in lines)


def test_rounds_after_synchronous_steps_read_the_rest_of_each_shard_once() -> None:
    layout = RoundLayout(shards=2, lease=4, total=40, start=6)
    assert sorted(map(layout.locate, range(6, 40))) == [(shard, i) for shard in range(2) for i in range(3, 20)]
