"""`outlast replay` on runs of the built-in trainer."""

import shutil
from pathlib import Path

import pytest
from paths import ROOT
from planted_document import planted_config
from replays import rejection
from tiny_runs import trained

from outlast.cli import main


@pytest.fixture(scope="module")
def spiked(tmp_path_factory) -> Path:
    run_dir = tmp_path_factory.mktemp("replay") / "run"
    trained(planted_config(run_dir))
    return run_dir


def test_a_truncated_event_log_is_rejected(spiked, tmp_path):
    (file,) = (shutil.copytree(spiked, tmp_path / "run") / "events").iterdir()
    file.write_text(file.read_text().partition('"step":8,')[0])
    assert "a checkpoint of step 30, but its events end at step 7" in rejection(tmp_path / "run", "--verify")


@pytest.mark.parametrize(
    ("args", "message"),
    [
        (["--step", "31"], "has no step 31: expected 1 to 30"),
        (["--step", "0"], "--step 0: expected at least 1"),
        (["--verify", "--steps", "9:3"], "expected FIRST:LAST"),
        (["--verify", "--steps", "5-9"], "expected FIRST:LAST"),
        (["--verify", "--steps", "40:"], "has no step 40"),
        (["--step", "3", "--steps", "1:3"], "--steps needs --verify"),
        (["--verify", "--save", "x"], "--save needs --step"),
        (["--step", "3", "--save", "RUN"], "which is only read"),
        (["--step", "3", "--save", str(ROOT / "docs")], "already exists"),
        (["--step", "3", "--optimizer.lr=1"], "uses the recorded 0.03"),
        (["--step", "3", "train.py"], "not by a script"),
        ([], "one of the arguments --step --verify is required"),
    ],
)
def test_bad_arguments_get_one_line(spiked, capsys, monkeypatch, args, message):
    monkeypatch.setattr("outlast.tools.replay.command.handle_stop_signals", lambda handler: None)
    assert main(["replay", str(spiked), *(str(spiked) if arg == "RUN" else arg for arg in args)]) == 2
    out, err = capsys.readouterr()
    assert message in err and err.count("\n") == 1 and not out
