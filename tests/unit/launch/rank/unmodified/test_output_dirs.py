"""A script that names another output directory in each process ends with its files in the first."""

import os
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import pytest

from outlast.config.context.launch_context import launch_context
from outlast.config.context.rank_plan import OutputLocation, RankPlan
from outlast.launch.rank.unmodified.output_dirs import OutputDirs

Start = Callable[[], Callable[[object], None]]


@pytest.fixture
def start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Start:
    """Return a function that starts as a new process would. Its result starts to train into a directory."""
    monkeypatch.setattr(os, "mkdir", mkdir := os.mkdir)
    monkeypatch.setattr(launch_context, "has_begun", False)
    monkeypatch.setattr("outlast.launch.rank.unmodified.output_dirs.imports_outlast", lambda: False)
    (tmp_path / "run/start").mkdir(parents=True)

    def start() -> Callable[[object], None]:
        monkeypatch.chdir(tmp_path)
        os.mkdir = mkdir
        dirs = OutputDirs(tmp_path / "run")
        return lambda out: dirs.share(SimpleNamespace(args=SimpleNamespace(output_dir=str(out))))

    return start


@pytest.mark.parametrize("enters", [False, True])
@pytest.mark.parametrize("inner", ["", "model", "model-{}"])
def test_all_files_end_in_the_first_directory(start: Start, tmp_path: Path, inner: str, enters: bool) -> None:
    for day, time in (("mon", "10"), ("mon", "11"), ("tue", "12")):
        train, out = start(), Path(day, time)
        (out / inner.format(time)).mkdir(parents=True)
        if enters:
            os.chdir(out)
            out = Path()
        (out / f"before-{time}").touch()
        with (out / "log").open("w") as log:
            train(out / inner.format(time))
            log.write(time)
        (out / f"after-{time}").touch()
    first = tmp_path / "mon/10"
    assert len([*first.glob("before-*"), *first.glob("after-*")]) == 6
    assert (first / "log").read_text() == "101112"
    assert (tmp_path / "tue/12" / inner.format(12)).resolve() == first / inner.format(10)
    assert not (tmp_path / "tue").is_symlink()


def test_only_the_runs_own_directories_are_moved_or_created_again(
    start: Start, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "older").mkdir()
    for name in ("first", "first", "second", "second"):
        train = start()
        Path(name).mkdir()
        with pytest.raises(FileExistsError):
            Path("older").mkdir()
        train(name)
    start()("older")
    assert not Path("older").is_symlink() and "still have the new name" in capsys.readouterr().out
    train = start()
    with tempfile.TemporaryDirectory(dir=tmp_path) as temporary:
        train(temporary)


@pytest.mark.parametrize("is_volume", [False, True])
def test_another_host_takes_the_first_name_unless_its_own_is_a_volume(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_volume: bool
) -> None:
    monkeypatch.setattr(os, "mkdir", mkdir := os.mkdir)
    monkeypatch.setattr(launch_context, "has_begun", False)
    monkeypatch.setattr(launch_context, "plan", RankPlan(outputs=OutputLocation(str(tmp_path / "store"), "", "")))
    for host, name in (("a", "10"), ("b", "11")):
        os.mkdir = mkdir
        (tmp_path / host / "run/start").mkdir(parents=True)
        monkeypatch.chdir(tmp_path / host)
        monkeypatch.setattr(sys, "argv", [str(tmp_path / host / "train.py"), "--lr=0.1"])
        if is_volume:
            Path(name).mkdir()
        dirs = OutputDirs(tmp_path / host / "run")
        Path(name).mkdir(exist_ok=True)
        dirs.share(trainer := SimpleNamespace(args=SimpleNamespace(output_dir=str(tmp_path / host / name))))
        expected = tmp_path / host / (name if is_volume else "10")
        assert Path(trainer.args.output_dir) == Path(name).resolve() == expected


def test_a_stored_run_of_0_7_keeps_its_first_name(
    start: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(launch_context, "plan", RankPlan(outputs=OutputLocation(str(tmp_path / "store"), "", "")))
    monkeypatch.setattr(sys, "argv", ["/project/train.py"])
    record = tmp_path / "store/startup/start/output-070956cd879adc42/values.json"  # 0.7.0's name for that command
    record.parent.mkdir(parents=True)
    record.write_text('["10", "$CWD"]')
    start()("11")
    assert Path("11").resolve() == tmp_path / "10"
