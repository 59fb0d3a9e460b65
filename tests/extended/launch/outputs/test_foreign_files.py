"""No restart loses or harms a file of the user or of another job."""

import shutil
from pathlib import Path

import pytest
from file_scripts.launches import TIMEOUT_S
from file_scripts.scenarios import LOG_AND_MODEL, Scenario, loop

from outlast.errors import EXIT_REFUSED
from outlast.launch.outputs.restarts.observer import CHECK_INTERVAL_S

SCORE = "Path('score.txt').write_text(str(step))"


@pytest.mark.parametrize(
    ("before", "inputs"),
    [("", {}), ("Path('score.txt').write_text('none')", {}), ("", {"score.txt": "earlier"})],
    ids=["written in training", "written before training too", "there before the run"],
)
def test_another_jobs_file_at_a_path_of_the_run_is_renamed(tmp_path: Path, before: str, inputs: dict[str, str]) -> None:
    scenario = Scenario(tmp_path, loop(before, SCORE), inputs)
    scenario.interrupt_at(6)
    scenario.let_time_pass()
    (scenario.disk / "score.txt").write_text("another job's")
    assert scenario.finish() == {"score.txt": "12", "score.txt.other": "another job's"}
    assert "score.txt.other" in scenario.output


def test_what_others_write_while_a_killed_launcher_has_the_files_aside_is_kept(tmp_path: Path) -> None:
    scenario = Scenario(tmp_path, loop(body=LOG_AND_MODEL + f"    {SCORE}"))
    expected = scenario.run_plainly()
    scenario.interrupt_at(7)
    scenario.interrupt_at("top")
    scenario.let_time_pass()
    (scenario.disk / "best.pt").write_text("the user's")
    (scenario.disk / "score.txt").write_text("another job's")
    before = scenario.files()
    assert scenario.start().wait(TIMEOUT_S) == EXIT_REFUSED, scenario.output
    assert scenario.files() == before

    (scenario.disk / "best.pt").unlink()
    assert scenario.finish() == expected | {"score.txt.other": "another job's"}


def test_a_users_file_that_training_moves_after_the_checkpoint_is_moved_again(tmp_path: Path) -> None:
    body = """
        if step == 6:
            for path in Path("inbox").iterdir():
                path.rename(f"done/{path.name}")
    """
    scenario = Scenario(tmp_path, loop("os.mkdir('done')", body), {"inbox/labels.txt": "the only copy"})
    scenario.kill_at(7)
    assert scenario.finish() == scenario.run_plainly()


def test_a_users_file_that_training_copies_and_deletes_after_the_checkpoint_comes_back(tmp_path: Path) -> None:
    body = """
        if step == 6:
            for path in Path("inbox").iterdir():
                Path("done.txt").write_text(path.read_text())
                path.unlink()
    """
    scenario = Scenario(tmp_path, loop(body=body), {"inbox/labels.txt": "the only copy"})
    scenario.kill_at(7)
    assert scenario.finish() == scenario.run_plainly()


def test_shards_that_training_deletes_come_back_but_are_not_stored(tmp_path: Path) -> None:
    inputs = {"data/index.json": "12", **{f"data/{step}.bin": f"{step:>2}" * 600_000 for step in range(1, 13)}}
    script = loop("Path('data/index.json').read_text()", "os.remove(f'data/{step}.bin')")
    scenario = Scenario(tmp_path, script, inputs, has_store=True)
    scenario.kill_at(7)
    scenario.assert_equal(scenario.finish(), scenario.run_plainly())
    assert not [*scenario.disk.rglob("*.bin"), *scenario.store.glob("files/versions/*")]


BACKUPS = {
    "replaced": "shutil.rmtree('out.1', ignore_errors=True); os.rename('out', 'out.1')",
    "rotated": "os.rename('out.1', 'out.2'); os.rename('out', 'out.1')",
    "numbered": "os.rename('out', f'out.{len([*Path().glob(\"out*\")])}')",
    "deleted": "os.rename('out', 'trash'); shutil.rmtree('trash')",
}
EARLIER_RESULTS = {"out/log.txt": "yesterday's", "out.1/log.txt": "older"}


def with_backup(backup: str) -> str:
    before = f"""
        at("backup")
        if os.path.exists("out"):
            {backup}
        os.mkdir("out")
        Path("out/config.txt").write_text("new")
    """
    return loop(before, "append('out/log.txt', step)")


@pytest.mark.parametrize("backup", BACKUPS)
def test_a_backup_of_the_users_earlier_results_is_made_once(tmp_path: Path, backup: str) -> None:
    scenario = Scenario(tmp_path, with_backup(BACKUPS[backup]), EARLIER_RESULTS)
    scenario.interrupt_at(7)
    before = scenario.files()
    scenario.fail_at("backup")
    assert scenario.files() == before
    scenario.interrupt_at("backup")
    assert scenario.finish() == scenario.run_plainly()


def test_a_backup_that_is_a_copy_keeps_the_users_earlier_results(tmp_path: Path) -> None:
    backup = "shutil.rmtree('out.1'); shutil.copytree('out', 'out.1'); shutil.rmtree('out')"
    scenario = Scenario(tmp_path, with_backup(backup), EARLIER_RESULTS)
    scenario.kill_at(7)
    assert scenario.finish().items() >= scenario.run_plainly().items()


def test_a_script_may_rename_a_users_file_without_looking_for_it(tmp_path: Path) -> None:
    scenario = Scenario(tmp_path, loop("os.rename('raw', 'data')", LOG_AND_MODEL), {"raw/labels.txt": "the only copy"})
    scenario.kill_at(7)
    assert scenario.finish() == scenario.run_plainly()


@pytest.mark.parametrize("change", ["touch", "chmod", "copy"])
def test_a_model_with_its_contents_is_not_taken_for_a_replaced_one(tmp_path: Path, change: str) -> None:
    scenario = Scenario(tmp_path, loop(body="step == 2 and torch.save(model.state_dict(), 'best.pt')"))
    scenario.interrupt_at(7)
    scenario.let_time_pass()
    if change == "touch":
        (scenario.disk / "best.pt").touch()
    elif change == "chmod":
        (scenario.disk / "best.pt").chmod(0o600)
    else:
        sockets = shutil.ignore_patterns("*.sock")
        scenario.disk = shutil.copytree(scenario.disk, tmp_path / "copy", ignore=sockets, copy_function=shutil.copy)
    assert scenario.finish() == scenario.run_plainly()


def test_two_live_jobs_share_a_table_and_an_output_directory(tmp_path: Path) -> None:
    def job(name: str) -> Scenario:
        body = f"append('results.csv', f'{name}{{step}}'); append('out/{name}.txt', step)"
        scenario = Scenario(tmp_path / name, loop("os.makedirs('out', exist_ok=True)", body))
        scenario.run_dir = f"runs/{name}"
        return scenario

    first, second = job("a"), job("b")
    second.disk = first.disk
    with first.paused_at(5) as first_launcher:
        second.pause_at(3)
        second_launcher = second.start()
        second.await_pause(3, second_launcher)
        first.kill_at(7)
    first.finish(first_launcher)
    second.kill_at(7)
    second.resume(3)
    files = second.finish(second_launcher)
    steps = range(1, 13)
    assert files["out/a.txt"] == files["out/b.txt"] == "".join(f"{step}\n" for step in steps)
    assert {*files["results.csv"].split()} == {f"{name}{step}" for name in "ab" for step in steps}


@pytest.mark.parametrize("moment", ["between two rows", "after the last row", "while it is aside"])
def test_a_plain_process_keeps_its_row_in_a_table_that_the_run_has_created(tmp_path: Path, moment: str) -> None:
    body = f"step % 2 and append('results.csv', step); step in (5, 7) and time.sleep({CHECK_INTERVAL_S})"
    scenario = Scenario(tmp_path, loop(body=body))
    point = {"between two rows": 6, "after the last row": 8, "while it is aside": "top"}[moment]
    if point == "top":
        scenario.interrupt_at(7)
    with scenario.paused_at(point) as launcher:
        with (scenario.disk / "results.csv").open("a") as table:
            table.write("foreign\n")
        scenario.kill_at(8)
    assert {*scenario.finish(launcher)["results.csv"].split()} == {"foreign", *map(str, range(1, 13, 2))}


def test_a_hidden_file_that_the_script_has_read_and_deleted_stays_on_the_host(tmp_path: Path) -> None:
    before = "token = Path('.env').read_text()"
    scenario = Scenario(tmp_path, loop(before, "step == 2 and os.remove('.env')"), {".env": "hunter2"}, has_store=True)
    scenario.finish()
    assert not [path for path in scenario.store.rglob("*") if path.is_file() and path.read_bytes() == b"hunter2"]


def test_excluded_paths_are_neither_stored_nor_undone(tmp_path: Path) -> None:
    body = "append('out/kept/steps.txt', step); append('out/log.txt', step); torch.save(step, 'scratch.pt')"
    scenario = Scenario(tmp_path, loop("os.makedirs('out/kept', exist_ok=True)", body), has_store=True)
    assert scenario.script.name == "train.py"  # the option applies to an unchanged script
    scenario.options.append("--checkpoint.exclude=out/kept,scratch.pt")
    scenario.kill_at(7)
    files = scenario.finish()
    assert files["out/log.txt"].split() == [*map(str, range(1, 13))]
    assert files["out/kept/steps.txt"].split() == [*map(str, (*range(1, 8), *range(5, 13)))]
    assert {path.name for path in scenario.store.glob("outputs/**/*.*t")} == {"log.txt"}


@pytest.mark.parametrize("damage", ["changed", "deleted"])
def test_a_new_host_rejects_a_result_that_the_store_has_lost(tmp_path: Path, damage: str) -> None:
    scenario = Scenario(tmp_path, loop(body=f"step == 2 and {SCORE}"), has_store=True)
    scenario.interrupt_at(7)
    stored = scenario.store / "outputs/score.txt"
    stored.write_text("9") if damage == "changed" else stored.unlink()
    scenario.disk = scenario.new_disk()
    assert scenario.start().wait(TIMEOUT_S) == EXIT_REFUSED, scenario.output
    assert "--checkpoint.exclude score.txt" in scenario.output
    scenario.options.append("--checkpoint.exclude=score.txt")
    assert not scenario.finish()


@pytest.mark.parametrize(("use", "is_rejected"), [("os.path.exists('.best')", True), ("open('.best', 'w')", False)])
def test_a_new_host_may_lack_a_hidden_result_until_the_script_needs_it(
    tmp_path: Path, use: str, is_rejected: bool
) -> None:
    body = f"step == 2 and Path('.best').write_text('2'); step == 10 and {use}"
    scenario = Scenario(tmp_path, loop(body=body), has_store=True)
    scenario.interrupt_at(7)
    scenario.disk = scenario.new_disk()
    assert scenario.start().wait(TIMEOUT_S) == (EXIT_REFUSED if is_rejected else 0), scenario.output
    assert ("the script has used .best" in scenario.output) == is_rejected and "warning" not in scenario.output
