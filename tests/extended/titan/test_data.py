"""A torchtitan job's data: the batches are those of torchtitan's own loaders, whatever happens to the groups.

The comparisons are in `titan_data_cases.py`, and share a process.
"""

import json

import pytest
from cases import in_full
from forked import EXACT
from paths import PROGRAMS_DIR
from runs import same_bits
from titan_jobs import write_assets

from outlast.audit import audit
from outlast.core.events import read_events

BASIC_CASES = ("plain_order", "torchft_order", "torchft_checkpoint", "fingerprint", "bad_input")
MORE_CASES = (
    *("pipeline", "workers", "chat", "interleaved", "custom_loader", "tokenizer_calls", "semi_sync", "running_out"),
    "checkpoint",
)
ONLY_03 = ("finite_shards", "idle_shards")  # 0.4 has no finite shards, and no worker processes


@pytest.mark.parametrize(
    ("version", "cases"),
    [
        pytest.param("0.3", BASIC_CASES, id="0.3-basic"),
        *in_full(
            pytest.param("0.3", MORE_CASES + ONLY_03, id="0.3-more"),
            pytest.param("0.5", BASIC_CASES + MORE_CASES, id="0.5"),
        ),
    ],
)
def test_batches_match_torchtitans_loader(titan, tmp_path, version, cases):
    script = PROGRAMS_DIR / "titan_data_cases.py"
    code, output = titan(version).run(tmp_path, ["-m", "outlast.torchrun", "--nproc-per-node", 1, script, *cases])
    assert code == 0, output[-3000:]
    failures = json.loads((tmp_path / "results.json").read_text())
    assert failures == dict.fromkeys(cases, ""), "\n".join(failures.values())


def launch(server, directory, case, output, *flags, groups=2):
    """Train a case of `titan_program`, and return what it prints."""
    words = [
        "-m",
        "outlast.cli",
        "launch",
        PROGRAMS_DIR / "titan_program.py",
        f"--groups={groups}",
        f"--run-dir={output}",
    ]
    words += [f"--ranks-per-group={2 if 'dp2' in case else 1}", *EXACT, *flags, "--", case, f"{output}-titan"]
    code, text = server.run(directory, words)
    assert code == 0, text[-5000:]
    assert "replays the stream" not in text, text
    return text


@pytest.mark.parametrize(
    ("version", "case", "documents"),
    [
        ("0.3", "llama-workers-finite", 130),
        *in_full(("0.3", "llama-dp2-workers-finite", 260), ("0.5", "llama-stream", 260)),
    ],
)
def test_kills_change_no_bit_with_shards(titan, tmp_path, version, case, documents):
    """The finite data runs out after about 50 steps."""
    server, case = titan(version), f"{case}-shards2-accumulate4-steps{1000 if 'finite' in case else 45}"
    write_assets(tmp_path, documents=documents)
    launch(server, tmp_path, case, "alone", groups=1)
    chaos = "--chaos=kill g1 at step 36; kill all at step 41"  # late enough for a snapshot of the loaders
    text = launch(server, tmp_path, case, "killed", chaos, "--checkpoint.interval=10")
    assert "resumed from step" in text and ("Ran out of data" in text) == ("finite" in case), text
    same_bits(tmp_path / "killed", audit(read_events(tmp_path / "alone")))


def test_a_semi_synchronous_group_finds_its_place_after_a_kill(titan, tmp_path):
    flags = ["--fault_tolerance.semi_sync_method=diloco", "--fault_tolerance.sync_steps=5"]
    flags += ["--fault_tolerance.min_replica_size=2", "--chaos=kill g1 at step 40"]
    text = launch(titan("0.3"), tmp_path, "llama-stream-shards2-accumulate4-steps55", "run", *flags)
    assert "healed from" in text, text
    report = audit(read_events(tmp_path / "run"))
    assert report.finished and not report.broken, report.broken
    assert {file.parent.name for file in tmp_path.glob("run/data-positions/*/*/*")} == {"shard-0", "shard-1"}
