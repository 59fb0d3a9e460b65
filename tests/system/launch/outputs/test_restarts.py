"""What a restart does with a script's files, where the generated scripts don't reach.

`tests/extended/launch/outputs` has further scenarios.
"""

from pathlib import Path

from file_scripts.launches import TIMEOUT_S
from file_scripts.scenarios import LOG_AND_MODEL, Scenario, loop

from outlast.errors import EXIT_REFUSED


def test_large_files_are_never_copied_and_only_the_needed_versions_are_kept(tmp_path: Path) -> None:
    body = """
        if step == 1:
            Path("constant.txt").write_text(large("constant"))
            Path("deleted.txt").write_text(large("deleted"))
        append("log.txt", [Path(name).read_text()[:15] for name in ("deleted.txt", "last.txt") if os.path.exists(name)])
        Path("last.txt").write_text(large(step))
        if step == 6:
            os.remove("deleted.txt")
    """
    scenario = Scenario(tmp_path, loop(body=body), has_store=True)
    expected = scenario.run_plainly()
    with scenario.paused_at(7) as launcher:
        inode = (scenario.disk / "constant.txt").stat().st_ino
        scenario.kill_at(7)
    scenario.assert_equal(scenario.finish(launcher), expected)
    assert (scenario.disk / "constant.txt").stat().st_ino == inode
    scenario.assert_equal(scenario.download(), expected)
    copies = [*scenario.disk.glob("run/written/**/*"), *scenario.store.glob("files/**/*")]
    assert not [path for path in copies if path.stat().st_size > 1 << 20]


def test_a_replaced_model_is_rejected_with_nothing_touched(tmp_path: Path) -> None:
    scenario = Scenario(tmp_path, loop(body=LOG_AND_MODEL))
    scenario.interrupt_at(7)
    scenario.let_time_pass()
    (scenario.disk / "best.pt").write_text("the user's")
    before = scenario.files()
    assert scenario.start().wait(TIMEOUT_S) == EXIT_REFUSED and "has replaced best.pt" in scenario.output
    assert scenario.files() == before

    (scenario.disk / "best.pt").unlink()
    assert scenario.finish() == scenario.run_plainly()


def test_the_directory_of_a_temporary_file_stays_the_users(tmp_path: Path) -> None:
    (shared := tmp_path / "shared").mkdir()
    before = f"import tempfile; tempfile.NamedTemporaryFile(dir={str(shared)!r}).close()"
    scenario = Scenario(tmp_path, loop(before, LOG_AND_MODEL))
    scenario.interrupt_at(7)
    scenario.let_time_pass()
    (shared / "notes.txt").write_text("the user's")
    scenario.finish()
    assert [path.name for path in shared.iterdir()] == ["notes.txt"] and "somebody else" not in scenario.output


def test_a_launcher_that_is_killed_while_the_files_are_aside_loses_none(tmp_path: Path) -> None:
    before = "torch.save(model.state_dict(), 'best.pt'); open('log.txt', 'w').close()"
    scenario = Scenario(tmp_path, loop(before, LOG_AND_MODEL.replace("(2, 6)", "(2,)")))
    scenario.interrupt_at(7)
    scenario.interrupt_at("top")
    assert scenario.finish() == scenario.run_plainly()


def test_rows_from_before_training_are_there_once_after_a_kill_before_the_first_checkpoint(tmp_path: Path) -> None:
    before = """
        append("log.txt", "header")
        if not os.path.exists("cache.txt"):
            append("written_with_the_cache.txt", "row")
            Path("cache.txt").write_text("cache")
    """
    scenario = Scenario(tmp_path, loop(before))
    scenario.kill_at(3)
    assert scenario.finish() == scenario.run_plainly()


def test_the_last_checkpoint_has_its_files_if_the_host_is_lost_right_after_training(tmp_path: Path) -> None:
    script = """
        import outlast

        log = open("log.txt", "w")
        with outlast.run("run", model, optimizer, data=[torch.randn(4, 2)] * 6, epochs=1) as run:
            for epoch in run.epochs():
                for i, step in epoch.steps():
                    for x in step:
                        model(x).square().mean().backward()
                    optimizer.step()
                    optimizer.zero_grad()
                    print(i, file=log)
                os.symlink("log.txt", "latest")
        at("end")
        print("done", file=log)
        log.close()
    """
    scenario = Scenario(tmp_path, script, has_store=True)
    scenario.interrupt_at("end", stored_step=6)
    scenario.disk = scenario.new_disk()
    assert scenario.finish() == scenario.run_plainly()


def test_a_restart_continues_a_file_that_the_code_before_training_has_begun(tmp_path: Path) -> None:
    # With its own loop, the script would first have a start that finds the loop, and that is undone wholly.
    script = """
        import outlast

        for shard in ("first", "second"):
            if not os.path.exists(f"{shard}.done"):
                append("labels.txt", 0)
                Path(f"{shard}.done").touch()
            at(shard)
        with outlast.run("run", model, optimizer, data=[torch.randn(4, 2)], epochs=1) as run:
            for step in run:
                for x in step:
                    model(x).square().mean().backward()
                optimizer.step()
    """
    scenario = Scenario(tmp_path, script)
    scenario.interrupt_at("first")
    assert scenario.finish() == scenario.run_plainly()


def test_logs_that_are_held_open_under_a_new_name_or_directory_have_each_row_once(tmp_path: Path) -> None:
    before = """
        out = Path(f"out/{time.time_ns()}")
        out.mkdir(parents=True)
        (out / "config.txt").write_text("read again, so that it stays in place")
        (out / "config.txt").read_text()
        logs = [open(out / "buffered.txt", "w"), open(out / "appended.txt", "a", buffering=1)]
        logs += [open(out / f"{out.name}.log", "w"), open(f"{out.name}.csv", "a")]
    """
    body = "for log in logs: print(step, file=log)"
    scenario = Scenario(tmp_path, loop(before, body, "for log in logs: log.close()"), has_store=True)
    scenario.kill_at(2)
    scenario.interrupt_at(7, stored_step=4)
    scenario.disk = scenario.new_disk()
    scenario.kill_at(10)
    scenario.finish()
    (first,) = (each for each in (scenario.disk / "out").iterdir() if not each.is_symlink())
    for name in ("buffered.txt", "appended.txt", f"{first.name}.log", f"../../{first.name}.csv"):
        assert (first / name).read_text().split() == [*map(str, range(1, 13))], name
    assert len({each.resolve() for each in scenario.disk.glob("*.csv")}) == 1


def test_a_directory_with_a_new_name_that_only_training_creates_gets_all_files(tmp_path: Path) -> None:
    before = 'saves, log = Path(f"out/{time.time_ns()}/saves"), f"logs/{time.time_ns()}/log.txt"'
    body = """
        (saves / str(step)).mkdir(parents=True)
        (saves / str(step) / "step.txt").write_text(str(step))
        os.makedirs(os.path.dirname(log), exist_ok=True)
        append(log, step)
        total = saves / "total.txt"
        total.write_text(str(step + (int(total.read_text()) if step > 1 else 0)))
    """
    scenario = Scenario(tmp_path, loop(before, body), has_store=True)
    scenario.kill_at(6)
    scenario.interrupt_at(7, stored_step=4)
    scenario.disk = scenario.new_disk()
    scenario.kill_at(10)
    scenario.finish()
    files = scenario.download()
    directories = {tuple(name.split("/")[:2]) for name in files}
    assert len(files) == 14 and len(directories) == 2, files
    assert {path.read_text() for path in scenario.disk.glob("out/*/saves/total.txt")} == {"78"}
    (log,) = {path.resolve() for path in scenario.disk.glob("logs/*/log.txt")}
    assert log.read_text().split() == [*map(str, range(1, 13))]
