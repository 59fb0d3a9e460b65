"""Tests of `outlast plot` on synthetic runs."""

import re
from pathlib import Path

import pytest
from fake_run import FakeRun, killed_run, plain_run

from outlast import cli
from tests.unit.tools.test_plot import write_events


def test_the_command_writes_a_file_or_prints_a_one_line_error(tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    killed, plain = write_events(tmp_path / "killed", killed_run()), write_events(tmp_path / "plain", plain_run())
    assert cli.main(["plot", killed]) == 0
    assert (tmp_path / "killed/plot.png").read_bytes().startswith(b"\x89PNG")
    assert cli.main(["plot", killed, plain, "--to", str(tmp_path / "both.svg")]) == 0
    assert "<svg" in (tmp_path / "both.svg").read_text()
    assert capsys.readouterr().out.split() == [str(tmp_path / "killed/plot.png"), str(tmp_path / "both.svg")]

    begun = FakeRun()
    begun.start(0)
    for args, message in [
        ([], "the following arguments are required: RUN"),
        ([str(tmp_path / "absent")], "no such directory"),
        ([write_events(tmp_path / "begun", begun.events)], "nothing to plot"),
        ([killed, "--to", "picture.bmp"], "ends in .png, .svg or .pdf"),
        ([killed, "--to", str(tmp_path / "absent/picture.png")], "can't be written"),
    ]:
        assert cli.main(["plot", *args]) in (1, 2)
        assert re.fullmatch(rf"outlast: [^\n]*{message}[^\n]*\n", capsys.readouterr().err)
