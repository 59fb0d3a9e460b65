"""Restarts on other disks, after failed starts, and with large files. See also the system tests' `test_restarts`."""

import json
import os
import shutil
import signal
import sys
import tempfile
from pathlib import Path

import pytest
from file_scripts.launches import TIMEOUT_S
from file_scripts.scenarios import LOG_AND_MODEL, Scenario, kill, loop
from runs import eventually

from outlast.errors import EXIT_FAILED, EXIT_REFUSED, EXIT_STOPPED, EXIT_UNSAVED

LARGE_VERSIONS = """
    if step == 1:
        Path("deleted.txt").write_text(large("deleted"))
    append("log.txt", [Path(name).read_text()[:15] for name in ("deleted.txt", "last.txt") if os.path.exists(name)])
    Path("last.txt").write_text(large(step))
    if step == 6:
        os.remove("deleted.txt")
"""
SPOILS_RESULTS = "torch.save(model.state_dict(), 'best.pt'); open('log.txt', 'w').close()"


def test_large_versions_come_back_on_an_empty_disk(tmp_path: Path) -> None:
    scenario = Scenario(tmp_path, loop(body=LARGE_VERSIONS), has_store=True)
    expected = scenario.run_plainly()
    scenario.fail_at(7)
    assert (scenario.store / "outputs/last.txt").read_text().split()[0] == "7"
    scenario.disk = scenario.new_disk()
    scenario.assert_equal(scenario.finish(), expected)
    scenario.assert_equal(scenario.download(), expected)
    assert "step 4" in scenario.output
    assert not [path for path in scenario.store.glob("files/**/*") if path.stat().st_size > 1 << 20]


def test_a_secret_stays_out_of_the_store_although_the_run_moves(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = """
        Path("args.txt").write_text(os.environ["HF_TOKEN"])
    """
    body = """
        assert Path("args.txt").read_text() == os.environ["HF_TOKEN"]
        if step == 1:
            Path("constant.txt").write_text(f"1 {os.environ['HF_TOKEN']}")
        previous = os.path.exists("last.txt") and Path("last.txt").read_text()[:2]
        append("log.txt", [step, os.environ["HF_TOKEN"], previous])
        Path("last.txt").write_text(f"{step} {os.environ['HF_TOKEN']}")
    """
    scenario = Scenario(tmp_path, loop(before, body + '    torch.save([], "model.pt")'), has_store=True)
    tokens = ["x7Kq2mZp9Lw4", "b3Vn8rTy1Hd6", "f5Gs0cJu2Xe9"]
    monkeypatch.setenv("HF_TOKEN", tokens[0])
    expected = scenario.run_plainly()
    for token, step in zip(tokens[:2], (7, 6), strict=True):  # the second host adds no checkpoint
        monkeypatch.setenv("HF_TOKEN", token)
        scenario.fail_at(step)
        assert (scenario.disk / "args.txt").read_text() == token and "warning" not in scenario.output, scenario.output
        stored = [path.read_bytes() for path in scenario.store.rglob("*") if path.is_file()]
        assert not [data for data in stored if token.encode() in data]
        scenario.disk = scenario.new_disk()
    monkeypatch.setenv("HF_TOKEN", tokens[2])
    scenario.finish()
    assert "step 4" in scenario.output and "last.txt contains a secret" in scenario.output
    found = scenario.download()
    for name in ("args.txt", "constant.txt", "last.txt", "log.txt"):
        assert found[name] == str(expected[name]).replace(tokens[0], "<secret>****")


@pytest.mark.parametrize("write", ["Path('labels.txt').write_text(large(step))", "append('labels.txt', step)"])
def test_a_large_prepared_file_that_changes_after_the_checkpoint_comes_back(tmp_path: Path, write: str) -> None:
    before = "os.path.exists('labels.txt') or Path('labels.txt').write_text(large(0))"
    body = f"""
        append("log.txt", os.path.exists("labels.txt") and Path("labels.txt").read_text()[-15:])
        if step == 6:
            {write}
    """
    scenario = Scenario(tmp_path, loop(before, body))
    scenario.kill_at(7)
    scenario.assert_equal(scenario.finish(), scenario.run_plainly())


def test_a_large_log_that_is_cut_is_not_uploaded_again(tmp_path: Path) -> None:
    body = "append('log.txt', large(step) * 10 if step == 1 else time.time_ns())"
    scenario = Scenario(tmp_path, loop(body=body), has_store=True)
    scenario.fail_at(7)
    beginning = scenario.store / "outputs/log.txt"
    uploaded_ns = beginning.stat().st_mtime_ns
    with scenario.paused_at(11) as launcher:
        scenario.await_upload(8)
        assert beginning.stat().st_mtime_ns == uploaded_ns
    files = scenario.finish(launcher)
    scenario.assert_equal(scenario.download(), files)
    assert len(files["log.txt"].split()) == (10 << 17) + 11


def test_the_run_directory_may_be_on_another_file_system(tmp_path: Path) -> None:
    body = LARGE_VERSIONS + "    step == 2 and Path('out/constant.txt').write_text(large(step))"
    scenario = Scenario(tmp_path, loop("os.mkdir('out')", body))
    with tempfile.TemporaryDirectory(dir="/dev/shm") as run_dir:
        scenario.run_dir = run_dir
        scenario.interrupt_at(7)
        inode = (scenario.disk / "out/constant.txt").stat().st_ino
        scenario.interrupt_at("top")
        scenario.assert_equal(scenario.finish(), scenario.run_plainly())
    assert (scenario.disk / "out/constant.txt").stat().st_ino == inode


@pytest.mark.parametrize("ending", ["fails", "is stopped", "is rejected"])
def test_a_start_that_makes_no_step_leaves_the_files_as_they_were(tmp_path: Path, ending: str) -> None:
    scenario = Scenario(tmp_path, loop(SPOILS_RESULTS, LOG_AND_MODEL))
    scenario.interrupt_at(7)
    before = scenario.files()
    text = scenario.script.read_text()
    if ending == "fails":
        scenario.fail_at("top")
    elif ending == "is stopped":
        with scenario.paused_at("top") as launcher:
            os.kill(launcher.pid, signal.SIGTERM)
            assert launcher.wait(TIMEOUT_S) == EXIT_STOPPED, scenario.output
    else:
        scenario.script.write_text(text.replace("Linear(2, 1)", "Linear(2, 3)"))
        assert scenario.start().wait(TIMEOUT_S) == EXIT_REFUSED, scenario.output
        scenario.script.write_text(text)
    scenario.assert_equal(scenario.files(), before)
    scenario.assert_equal(scenario.finish(), scenario.run_plainly())


def test_a_script_may_reject_an_output_directory_that_holds_its_cache(tmp_path: Path) -> None:
    before = "os.mkdir('out'); Path('out/tokens.txt').write_text(large(0)); Path('out/tokens.txt').read_text()"
    scenario = Scenario(tmp_path, loop(before, "append('out/log.txt', step)"))
    scenario.kill_at(7)
    scenario.assert_equal(scenario.finish(), scenario.run_plainly())


def test_the_same_command_continues_a_run_that_was_killed_before_its_first_checkpoint(tmp_path: Path) -> None:
    scenario = Scenario(tmp_path, loop("os.mkdir('out')", "append('out/log.txt', step)"))
    scenario.run_dir = None
    scenario.interrupt_at(3)
    assert scenario.finish() == scenario.run_plainly()


@pytest.mark.parametrize("keeps_old", [True, False], ids=["beside the old one", "instead of the old one"])
def test_the_same_disk_may_have_a_new_run_directory(tmp_path: Path, keeps_old: bool) -> None:
    body = LOG_AND_MODEL.replace("(2, 6)", "(2,)")
    scenario = Scenario(tmp_path, loop("torch.save(model.state_dict(), 'best.pt')", body), has_store=True)
    scenario.run_dir = "runs/old"
    scenario.interrupt_at(7, stored_step=4)
    if not keeps_old:
        shutil.rmtree(scenario.disk / "runs")
    scenario.run_dir = "runs/new"
    files = scenario.finish()
    expected = scenario.run_plainly()
    if not keeps_old:  # nothing says who has added the log's last rows
        assert {*files.pop("log.txt").split()} == {*expected.pop("log.txt").split()}
    assert files == expected


def test_a_dataset_of_small_files_that_only_training_reads_is_not_built_again(tmp_path: Path) -> None:
    before = """
        if not os.path.exists("data"):
            print("building")
            os.mkdir("data")
            for number in range(13):
                Path(f"data/{number}").write_text("x" * 100_000)
    """
    scenario = Scenario(tmp_path, loop(before, "Path(f'data/{step}').read_text()"))
    scenario.interrupt_at(7)
    scenario.finish()
    assert "building" not in scenario.output


def test_the_working_directory_may_move_between_launches(tmp_path: Path) -> None:
    scenario = Scenario(tmp_path, loop(body=LOG_AND_MODEL))
    scenario.interrupt_at(7)
    scenario.disk = scenario.disk.rename(tmp_path / "moved")
    assert scenario.finish() == scenario.run_plainly()


def test_a_stored_checkpoint_whose_model_the_store_lacks_is_skipped(tmp_path: Path) -> None:
    body = "step in (2, 7) and Path(f'model{step}.txt').write_text(str(step))"
    scenario = Scenario(tmp_path, loop(body=body), has_store=True)
    with scenario.paused_at(6) as launcher:
        scenario.await_upload(4)
        (scenario.store / "outputs/model7.txt/obstacle").mkdir(parents=True)
        scenario.pause_at(10)
    scenario.await_pause(10, launcher)
    scenario.await_upload(8)
    kill(launcher)
    scenario.resume(10)
    shutil.rmtree(scenario.store / "outputs/model7.txt")
    scenario.disk = scenario.new_disk()
    assert scenario.finish() == {"model2.txt": "2", "model7.txt": "7"}
    assert "skipping the checkpoint of step 8" in scenario.output


@pytest.mark.parametrize(("saved_in", "step_s", "resumed"), [(7, 1, 4), (2, 1, 0), (7, 1000, None)])
def test_a_stop_abandons_no_model(tmp_path: Path, saved_in: int, step_s: float, resumed: int | None) -> None:
    body = f"step == {saved_in} and torch.save(model.state_dict(), 'best.pt')"
    scenario = Scenario(tmp_path, loop(body=body), has_store=True)
    scenario.options.append("--checkpoint.keep_latest_k=1")
    with scenario.paused_at(1) as launcher:
        (obstacle := scenario.store / "outputs/best.pt/obstacle").mkdir(parents=True)
        scenario.pause_at(9)
    scenario.await_pause(9, launcher)
    scenario.await_upload(8)
    os.kill(launcher.pid, signal.SIGTERM)
    eventually(lambda: "stopping" in scenario.output, "the stop")
    scenario.resume(9)
    assert launcher.wait(TIMEOUT_S) == EXIT_UNSAVED and "the store lacks best.pt" in scenario.output, scenario.output

    shutil.rmtree(obstacle.parent)
    for path in scenario.store.glob("files/manifests/*.json"):
        manifest = json.loads(path.read_text())
        assert manifest["step_s"] > 0
        path.write_text(json.dumps(manifest | {"step_s": step_s}))
    scenario.disk = scenario.new_disk()
    if resumed is None:
        assert scenario.start().wait(TIMEOUT_S) == EXIT_FAILED and "last version of best.pt" in scenario.output
    else:
        scenario.finish()
        assert ("resumed from step 4" in scenario.output) == (resumed == 4)
        assert scenario.download() == scenario.run_plainly()


def test_a_finished_run_that_is_launched_again_ends_with_the_same_files(tmp_path: Path) -> None:
    body = LOG_AND_MODEL + "    Path('out/scratch.txt').write_text(str(step))"
    after = "os.remove('out/scratch.txt'); torch.save(model.state_dict(), 'out/final.pt'); append('log.txt', 'end')"
    scenario = Scenario(tmp_path, loop(f"os.mkdir('out'); {SPOILS_RESULTS}", body, after), has_store=True)
    expected = scenario.run_plainly()
    assert scenario.finish() == expected
    download = scenario.download()
    assert scenario.finish() == expected
    assert scenario.download() == download


def test_a_log_that_the_workers_of_a_loader_have_inherited_is_not_taken_for_a_shared_one(tmp_path: Path) -> None:
    text = """
        log = open("log.txt", "w", buffering=1)
        loader = torch.utils.data.DataLoader(torch.randn(48, 2), 4, num_workers=2, multiprocessing_context="fork")
        for step, x in enumerate(loader):
            optimizer.zero_grad()
            model(x).square().mean().backward()
            optimizer.step()
            print(step, file=log)
            at(step)
    """
    scenario = Scenario(tmp_path, text)
    scenario.kill_at(6)
    assert scenario.finish() == scenario.run_plainly()


def test_a_private_file_stays_on_its_host_although_a_restart_has_restored_it(tmp_path: Path) -> None:
    body = """
        if step in (2, 6):
            with open(os.open("token", os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "w") as file:
                file.write(f"NotARealKey {step}")
    """
    scenario = Scenario(tmp_path, loop(body=body), has_store=True)
    scenario.kill_at(7)
    assert scenario.finish() == scenario.run_plainly()
    assert not [path for path in scenario.store.rglob("*") if path.is_file() and b"NotARealKey" in path.read_bytes()]


def test_a_result_that_the_store_lacks_is_uploaded_after_the_working_directory_has_moved(tmp_path: Path) -> None:
    body = """
        if step == 2:
            os.mkdir("out")
            Path("out/score.txt").write_text("2")
    """
    scenario = Scenario(tmp_path, loop(body=body), has_store=True)
    scenario.interrupt_at(7, stored_step=4)
    (scenario.store / "outputs/out/score.txt").unlink()
    scenario.disk = scenario.disk.rename(tmp_path / "moved")
    scenario.finish()
    assert scenario.download() == {"out/score.txt": "2"}


def test_a_log_is_not_taken_for_a_shared_one_if_the_directory_moves_while_it_is_aside(tmp_path: Path) -> None:
    scenario = Scenario(tmp_path, loop("Path('log.txt').write_text('header')", "append('log.txt', step)"))
    scenario.interrupt_at(7)
    scenario.interrupt_at("top")
    scenario.disk = scenario.disk.rename(tmp_path / "moved")
    assert scenario.finish() == scenario.run_plainly()


@pytest.mark.parametrize(
    "before",
    [
        "shutil.rmtree('out.bak', ignore_errors=True); os.rename('out', 'out.bak'); os.mkdir('out')",
        "assert not os.path.exists('old'); os.mkdir('old'); os.rename('out', 'old/out'); os.mkdir('out')",
    ],
    ids=["in place of an older one", "in a new directory"],
)
def test_a_backup_of_the_users_directory_is_made_once(tmp_path: Path, before: str) -> None:
    inputs = {"out/log.txt": "the user's", "out.bak/log.txt": "older"}
    scenario = Scenario(tmp_path, loop(before, "append('out/log.txt', step)"), inputs)
    scenario.kill_at(7)
    assert scenario.finish() == scenario.run_plainly()


@pytest.mark.skipif(sys.version_info < (3, 14), reason="needs `Path.copy` and `compression.zstd`")
def test_the_copies_and_moves_of_pathlib_are_undone(tmp_path: Path) -> None:
    before = """
        from compression import zstd
        for name in ("out", "done"):
            os.mkdir(name)
    """
    body = """
        seen = [path for path in Path("out").iterdir() if path.info.is_file() and path.suffix == ".txt"]
        append("log.txt", sorted((path.name, path.read_text()[:15]) for path in seen))
        append("log.txt", sorted(map(str, Path("done").rglob("*"))))
        Path("new.txt").write_text(large(step))
        Path("new.txt").copy("out/copy.txt", preserve_metadata=True)
        shutil.copyfile("new.txt", "out/shutil.txt")
        Path("new.txt").move_into("out")
        with zstd.open("rows.zst", "at") as file:
            print(step, file=file)
        if step in (3, 6):
            Path("out").copy(f"tree{step}").move_into("done")
            Path(f"inbox/{step}.txt").move_into("out").copy_into("done")
        if step == 6:
            Path("done/tree3").move("done/renamed")
    """
    scenario = Scenario(tmp_path, loop(before, body), {"inbox/3.txt": "three", "inbox/6.txt": "six"})
    scenario.kill_at(7)
    scenario.assert_equal(scenario.finish(), scenario.run_plainly())


def test_a_copy_that_fails_leaves_a_large_model_as_it_is(tmp_path: Path) -> None:
    body = """
        if step == 2:
            torch.save({"weight": torch.zeros(1 << 19)}, "best.pt")
        if step == 6:
            try:
                shutil.copyfile("best.pt", "best.pt")
            except shutil.SameFileError:
                append("log.txt", os.path.getsize("best.pt"))
    """
    num_bytes = Scenario(tmp_path, loop(body=body)).finish()["log.txt"]
    assert int(num_bytes) > 2 << 20


def test_files_that_each_start_names_anew_continue_the_first_ones(tmp_path: Path) -> None:
    before = """
        stamp = str(time.time_ns())
        best = f"best-{time.time_ns()}.pt"
        Path(f"{stamp}.cfg").write_text("settings")
        device = str(len(os.listdir(os.environ["POINTS"])))  # it differs between the starts too, but names no file
    """
    body = """
        append(f"{stamp}.json", step)
        Path(f"{step - 1}.txt").write_text(str(step))
        if step == 2:
            torch.save({"step": step}, best)
    """
    scenario = Scenario(tmp_path, loop(before, body, "assert torch.load(best) == {'step': 2}"), has_store=True)
    scenario.kill_at(6)
    scenario.interrupt_at(7, stored_step=4)
    scenario.disk = scenario.new_disk()
    scenario.kill_at(10)
    scenario.finish()
    assert "warning" not in scenario.output, scenario.output
    files = [each for each in scenario.disk.iterdir() if each.is_file() and not each.is_symlink()]
    assert sorted(each.suffix for each in files) == [".cfg", ".json", ".pt", *[".txt"] * 12]
    assert next(each for each in files if each.suffix == ".json").read_text().split() == [*map(str, range(1, 13))]


def test_a_new_host_gets_the_models_in_the_scripts_own_cache_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    home = tmp_path / "home"
    home.mkdir()
    monkeypatch.setenv("HOME", str(home))
    before = f"""
        base = Path.home() / ".cache" / "mine"
        assert base.is_relative_to({str(home)!r})
        base.mkdir(parents=True, exist_ok=True)
    """
    body = """
        if step % 3 == 0:
            (base / "saves").mkdir(exist_ok=True)
            torch.save(model.state_dict(), base / "saves" / f"{step}.pt")
    """
    scenario = Scenario(tmp_path, loop(before, body, "torch.load(base / 'saves' / '3.pt')"), has_store=True)
    scenario.interrupt_at(7, stored_step=4)
    shutil.rmtree(home / ".cache")
    scenario.disk = scenario.new_disk()
    scenario.kill_at(10)
    scenario.finish()
    assert "warning" not in scenario.output and "doesn't get" not in scenario.output, scenario.output
    assert sorted(int(each.stem) for each in (home / ".cache/mine/saves").iterdir()) == [3, 6, 9, 12]


def test_a_cache_in_the_home_directory_stays_complete(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    before = """
        cache = Path.home() / ".data" / "rows"
        if not cache.exists():
            cache.mkdir(parents=True)
            (cache / "names.txt").write_text("a b")
            torch.save(torch.ones(2), cache / "values.pt")
        assert torch.load(cache / "values.pt").sum() == 2
    """
    scenario = Scenario(tmp_path, loop(before, "append('log.txt', step)"))
    home = tmp_path / "home"
    home.mkdir()
    monkeypatch.setenv("HOME", str(home))
    expected = scenario.run_plainly()
    shutil.rmtree(home / ".data")
    scenario.kill_at(7)
    scenario.assert_equal(scenario.finish(), expected)
    assert "Traceback" not in scenario.output, scenario.output
