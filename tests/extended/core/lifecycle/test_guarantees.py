"""What people do after a launch has ended: they resume elsewhere, roll back, change the batch or fix the script."""

import re
from itertools import groupby
from pathlib import Path

import pytest
from endings import command, ended, start
from runs import eventually


def advice(output: str, pattern: str) -> str:
    """Return the last piece of advice that a launch has printed, which is the pattern's group."""
    found = re.findall(pattern, output, re.MULTILINE)
    assert found, output
    return found[-1]


def test_the_closing_hints_work_and_a_new_host_finds_the_earlier_files(tmp_path: Path) -> None:
    stopped = ended(start(tmp_path / "a", STOP_AT=7), 143)
    assert "groups" not in stopped
    finished = ended(start(tmp_path / "b"))
    assert "reports: report-12.txt report-3.txt report-6.txt report-9.txt" in finished
    assert "warning" not in finished
    ended(command(tmp_path / "b", advice(finished, r"to verify: (.*)$")))
    ended(command(tmp_path / "b", advice(finished, r"to fetch the results: (.*)$")))
    assert (tmp_path / "b/DIR/model.pt").exists() and (tmp_path / "b/DIR/report-3.txt").exists()
    assert "to resume: the command that started the run, on any host" in stopped
    again = ended(start(tmp_path / "a"))
    assert "already finished at step 12 and isn't trained again; the script is unchanged" in again


def test_a_rollback_withdraws_the_later_outputs(tmp_path: Path) -> None:
    ended(start(tmp_path / "a"))
    ended(start(tmp_path / "b", "--data-parallel 1 --checkpoint.load_step 4", STOP_AT=5), 143)
    ended(command(tmp_path / "c", f"outlast download {tmp_path}/store result"), 1)
    assert [path.name for path in (tmp_path / "c/result").glob("*.*")] == ["report-3.txt"]
    assert [*tmp_path.glob("store/rolled-back/*/outputs/model.pt")]


def test_a_rollback_to_a_missing_step_is_rejected_with_the_steps_that_work(tmp_path: Path) -> None:
    ended(start(tmp_path / "a"))
    flags = "--data-parallel 1 --checkpoint.load_step {}".format
    rejected = ended(start(tmp_path / "b", flags(5)), 2)
    assert "restarting" not in rejected
    ended(command(tmp_path / "c", f"outlast download {tmp_path}/store result"))
    step = advice(rejected, r"expected one of its checkpoints \((\d+)")
    assert f"resumed from step {step}," in ended(start(tmp_path / "b", flags(step)))


def test_a_finished_run_rejects_an_edited_script(tmp_path: Path) -> None:
    ended(start(host := tmp_path / "a"))
    (host / "train.py").write_text((host / "train.py").read_text() + "print('edited')\n")
    assert "train.py has changed since the run" in ended(start(host), 2)
    assert "edited" in ended(start(host, "--data-parallel 1 --allow-change code"))


@pytest.mark.parametrize(("before", "after"), [(1, 2), (3, 2)])
def test_every_sample_is_used_once_when_the_batch_changes(before: int, after: int, tmp_path: Path) -> None:
    samples = tmp_path / "samples"
    flags = "--groups 1 --data-parallel {}".format
    ended(start(tmp_path / "a", flags(before), STOP_AT=3, EPOCHS=2, SAMPLES=samples), 143)
    rejected = ended(start(tmp_path / "b", flags(after), EPOCHS=2), 2)
    allowed = advice(rejected, r"(--allow-change [\w,.]*\w)")
    ended(start(tmp_path / "c", f"{flags(after)} {allowed}", EPOCHS=2, SAMPLES=samples))
    # A start and a stop compute a microbatch several times, in order to check it.
    batches = [line for line, _ in groupby(samples.read_text().splitlines())]
    assert " ".join(batches).split() == [*map(str, range(24))] * 2
    ended(command(tmp_path / "c", f"outlast audit {tmp_path}/store"))


def test_another_batch_size_of_the_loader_is_rejected(tmp_path: Path) -> None:
    ended(start(tmp_path / "a", STOP_AT=3), 143)
    output = ended(start(tmp_path / "b", "--data-parallel 1 --allow-change data,steps", BATCH_SIZE=4), 2)
    assert "would skip or repeat samples" in output


@pytest.mark.parametrize("change", [{"EPOCHS": 2}, {"LR": 0.5}], ids=str)
def test_the_suggested_allow_change_is_enough(change: dict[str, float], tmp_path: Path) -> None:
    ended(start(tmp_path / "a", STOP_AT=3), 143)
    allowed = advice(ended(start(tmp_path / "b", **change), 2), r"(--allow-change (?:'.*?'|[\w,.]*\w))")
    ended(start(tmp_path / "b", f"--data-parallel 1 {allowed}", **change))
    ended(command(tmp_path / "b", f"outlast audit {tmp_path}/store"))


def test_a_failure_is_in_the_store_and_a_corrected_command_takes_the_store_over(tmp_path: Path) -> None:
    output = ended(start(tmp_path / "a", FAIL="step"), 1)
    frames = re.findall(r'File "(.*)", line', output)
    assert frames and all(frame.endswith("train.py") for frame in frames)
    assert any("a mistake in the step" in log.read_text() for log in tmp_path.glob("store/failures/*/*.log"))
    report = ended(command(tmp_path / "b", f"outlast audit {tmp_path}/store", COLUMNS=300), 1)
    assert "ValueError: a mistake in the step" in report

    ended(start(tmp_path / "b", LR=0.5))
    ended(command(tmp_path / "b", f"outlast audit {tmp_path}/store"))


def test_the_hint_after_a_failure_in_the_rest_of_the_script_stores_the_model(tmp_path: Path) -> None:
    output = ended(start(tmp_path / "a", FAIL="after"), 1)
    assert not [*tmp_path.glob("store/outputs/_finished/*")]
    assert "to rerun that part: the command that started the run, on any host" in output
    ended(start(tmp_path / "b"))
    assert (tmp_path / "store/outputs/model.pt").exists() and (tmp_path / "store/outputs/_finished/12").exists()


def test_a_leader_that_dies_after_its_peer_has_exited_is_restarted_to_save_the_model(tmp_path: Path) -> None:
    launch = start(tmp_path / "a", "--data-parallel 2 --fault_tolerance.min_replica_size=2", DIE_AFTER=1)
    eventually(lambda: re.search(r"g\d: finished", launch.output()), "the peer's exit")
    (tmp_path / "a/continue").touch()
    assert "OOM killer" in ended(launch)
    assert (tmp_path / "store/outputs/model.pt").exists()


def test_a_leader_that_changes_a_frozen_weight_fails_the_launch(tmp_path: Path) -> None:
    launch = start(tmp_path / "a", "--data-parallel 2 --fault_tolerance.min_replica_size=2", MERGE=1)
    assert launch.end() not in (0, 143), launch.output()
    assert "frozen parameter" in launch.output()
    assert not [*tmp_path.glob("store/outputs/_finished/*")]
