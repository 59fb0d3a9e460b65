"""A torchtitan job's data: the batches are those of torchtitan's own loaders, whatever happens to the groups.

The comparisons are in `data_cases.py`, and share a process.
"""

import json
from pathlib import Path

import pytest
from paths import SUPPORT
from runs import same_bits
from titan_jobs import write_assets

from outlast.audit import audit
from outlast.data.streams.seekable import is_kept
from outlast.events import read_events
from outlast.replication.protocol.leases import LeaseTable
from outlast.titan.data_fingerprint import BLOCK_BYTES, hash_files
from outlast.titan.data_layout import ReadingShare, RoundLayout

QUICK = ("plain_order", "torchft_order", "torchft_checkpoint", "fingerprint", "bad_input")
SLOW = ("pipeline", "workers", "chat", "interleaved", "custom_loader", "tokenizer_calls", "semi_sync", "running_out")
SLOW += ("checkpoint",)
ONLY_03 = ("finite_shards", "idle_shards")  # 0.4 has no finite shards, and no worker processes
FULL = pytest.mark.full


@pytest.mark.full
@pytest.mark.parametrize(
    ("version", "cases"),
    [
        pytest.param("0.3", QUICK, id="0.3-quick"),
        pytest.param("0.3", SLOW + ONLY_03, id="0.3-slow", marks=FULL),
        pytest.param("0.4", QUICK + SLOW, id="0.4", marks=FULL),
    ],
)
def test_batches_match_torchtitans_loader(titan, tmp_path, version, cases):
    script = Path(__file__).with_name("data_cases.py")
    code, output = titan(version).run(tmp_path, ["-m", "outlast.torchrun", "--nproc-per-node", 1, script, *cases])
    assert code == 0, output[-3000:]
    failures = json.loads((tmp_path / "results.json").read_text())
    assert failures == dict.fromkeys(cases, ""), "\n".join(failures.values())


def launch(server, directory, case, output, *flags, groups=2):
    """Train a case of `titan_program`, and return what it prints."""
    words = ["-m", "outlast.cli", "launch", SUPPORT / "titan_program.py", f"--groups={groups}", f"--run-dir={output}"]
    words += [f"--ranks-per-group={2 if 'dp2' in case else 1}", *flags, "--", case, f"{output}-titan"]
    code, text = server.run(directory, words)
    assert code == 0, text[-5000:]
    assert "replays the stream" not in text, text
    return text


@FULL
@pytest.mark.parametrize(("version", "case"), [("0.3", "llama-dp2-workers-finite"), ("0.4", "llama-stream")])
def test_kills_change_no_bit_with_shards(titan, tmp_path, version, case):
    server, case = titan(version), f"{case}-shards2-accumulate4-steps{1000 if 'finite' in case else 45}"
    write_assets(tmp_path, documents=260)
    launch(server, tmp_path, case, "alone", groups=1)
    chaos = "--chaos=kill g1 at step 36; kill all at step 41"  # late enough for a snapshot of the loaders
    text = launch(server, tmp_path, case, "killed", chaos, "--checkpoint.interval=10")
    assert "resumed from step" in text and ("Ran out of data" in text) == ("finite" in case), text
    same_bits(tmp_path / "killed", audit(read_events(tmp_path / "alone")))


@FULL
def test_a_semi_synchronous_group_finds_its_place_after_a_kill(titan, tmp_path):
    flags = ["--fault_tolerance.semi_sync_method=diloco", "--fault_tolerance.sync_steps=5"]
    flags += ["--fault_tolerance.min_replica_size=2", "--chaos=kill g1 at step 40"]
    text = launch(titan("0.3"), tmp_path, "llama-stream-shards2-accumulate4-steps55", "run", *flags)
    assert "healed from" in text, text
    report = audit(read_events(tmp_path / "run"))
    assert report.finished and not report.broken, report.broken
    assert {file.parent.name for file in tmp_path.glob("run/data-positions/*/*/*")} == {"shard-0", "shard-1"}


@pytest.mark.parametrize("steps", [3, 12, 14])
def test_each_semi_synchronous_group_reads_its_own_shard_in_order(steps):
    groups, read = ["a", "b", "c"], [[], [], []]
    table = LeaseTable(total=steps * 2 * 3, step_units=2, groups=3, round_steps=4)
    layout = RoundLayout(shards=3, lease=8, total=table.total)
    for total in (table.total, table.total + 48):  # the run is extended by two rounds
        table = LeaseTable(total, 2, 3, 4, fresh=table.fresh)
        while table.left:
            leases = table.assign({}, groups)
            for places, name in zip(read, groups, strict=True):
                places += map(layout.locate, table.units(sorted(leases[name])))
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
