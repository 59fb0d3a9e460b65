"""Groups read each batch about once and balance their steps by size, with the same bits as one group."""

from pathlib import Path

import pytest
from cases import in_full
from forked import EXACT, FRAMEWORKS, TORCH, outlast
from holds import Hold, hold_env
from paths import PROGRAMS_DIR

from outlast.audit import audit
from outlast.core.events import read_events
from outlast.core.run_dir import checkpoint_files


def launch(directory: Path, groups: int, options: list[str], script: list[str], *holds: Hold) -> str:
    """Run `counted_reads.py` in a new directory, and return its final digest."""
    directory.mkdir()
    command = ["launch", PROGRAMS_DIR / "counted_reads.py", f"--groups={groups}", "--run-dir=run", "--page=off"]
    server = TORCH if script[0] == "loop" else FRAMEWORKS
    done = outlast(*command, *options, "--", *script, cwd=directory, server=server, **hold_env(Hold(0, groups), *holds))
    assert done.returncode == 0, done.stdout + done.stderr
    assert not audit(read_events(directory / "run")).broken
    return checkpoint_files.done_marker(directory / "run")["digest"]


@pytest.mark.parametrize(
    ("front_end", "workers"),
    [("loop", 2), ("classifier", 2), ("tokens", 2), ("tokens", 0), ("lightning", 2)],
)
@pytest.mark.parametrize("data_parallel", [3, *in_full(1)])
@pytest.mark.timing
def test_three_groups_read_each_sample_about_once(tmp_path, front_end, workers, data_parallel):
    """DDP reads each of the 480 samples once. Paces that vary on a busy machine waste prefetched batches."""
    script = [front_end, f"--workers={workers}", f"--accumulation={12 // data_parallel}", "--samples=480"]
    launch(tmp_path / "groups", 3, [f"--data-parallel={data_parallel}"], [*script, "--token-ms=15"])
    assert (tmp_path / "groups/reads").stat().st_size <= 1.3 * 480


@pytest.mark.parametrize("groups", [2, *in_full(1)])
def test_the_ranks_of_a_group_exchange_their_counts_too(tmp_path, groups):
    script = ["tokens", "--accumulation=8", "--samples=237"]
    assert launch(tmp_path / "ranks", groups, ["--ranks-per-group=2", *EXACT], script) == launch(
        tmp_path / "alone", 1, [*EXACT], script
    )
    assert (tmp_path / "ranks/reads").stat().st_size <= 1.3 * 237


@pytest.mark.timing
def test_an_idle_group_helps_from_the_second_step_although_its_check_takes_over_a_second(tmp_path):
    launch(
        tmp_path / "groups", 2, ["--data-parallel=1"], ["loop", "--accumulation=8", "--samples=16", "--token-ms=175"]
    )
    events = read_events(tmp_path / "groups/run")
    second = next(event for event in events if event["kind"] == "commit" and event["step"] == 2)
    assert sum(map(bool, second["by"].values())) == 2 and not any(event["kind"] == "retry" for event in events)


@pytest.mark.parametrize("front_end", ["tokens", *in_full("classifier")])
def test_the_trials_of_an_idle_group_change_no_bit(tmp_path, front_end):
    options, script = ["--data-parallel=1"], [front_end, "--accumulation=8", "--samples=24"]
    found = launch(tmp_path / "groups", 2, options, [*script, "--token-ms=15"])
    assert found == launch(tmp_path / "alone", 1, options, script)


def test_lightning_reads_a_batch_once_for_its_hash_and_its_gradient(tmp_path):
    def count_reads(interval):
        options = ["--data-parallel=2", f"--checkpoint.interval={interval}"]
        launch(tmp_path / str(interval), 1, options, ["lightning", "--accumulation=2", "--samples=32"])
        return (tmp_path / f"{interval}/reads").stat().st_size

    assert count_reads(2) == count_reads(100)


@pytest.mark.parametrize("counting", ["limited", "edits batches", "sets attribute"])
def test_a_trainer_that_counts_in_its_own_way_gets_all_batches(tmp_path, counting):
    options, script = ["--data-parallel=2"], ["tokens", f"--counting={counting}", "--accumulation=2", "--samples=48"]
    assert launch(tmp_path / "groups", 2, options, script) == launch(tmp_path / "alone", 1, options, script)


@pytest.mark.parametrize(
    ("front_end", "data_parallel", "workers"),
    [("loop", 0, 0), ("tokens", 2, 1), *in_full(("loop", 1, 1), ("lightning", 2, 1))],
)
@pytest.mark.timing
def test_balancing_and_a_kill_change_no_bit(tmp_path, front_end, data_parallel, workers):
    options = [f"--data-parallel={data_parallel}"] if data_parallel else [*EXACT]
    script = [front_end, f"--accumulation={8 // (data_parallel or 1)}", "--samples=157", "--uneven"]
    kill, slow = "--chaos=kill g0 at step 10", [f"--workers={workers}", "--token-ms=10"]
    found = launch(tmp_path / "groups", 2, [*options, kill], [*script, *slow], Hold(12, groups=2, deaths=1))
    assert found == launch(tmp_path / "alone", 1, options, script)

    events = [*read_events(tmp_path / "groups/run")]
    planned = {(e["key"], e["units"]) for e in events if e["kind"] == "plan" and not e["held"]}
    computed = {(e["key"], units) for e in events if e["kind"] == "commit" for units in e["by"].values()}
    retried = {e["key"] for e in events if e["kind"] == "plan" and e["held"]}
    assert {key for key, _ in computed - planned} - retried, "sizes have changed the usual assignment"
