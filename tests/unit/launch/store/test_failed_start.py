"""What a launch that ends before its groups start leaves in its store."""

from pathlib import Path

import pytest

from outlast.config.sources.parser import Sources
from outlast.core.store.stop_request import request_stop
from outlast.errors import HaltedError
from outlast.launch.script import read_options
from outlast.launch.store.failed_start import reporting_failed_start
from outlast.trainer.commands.launch import launch_command


@pytest.mark.parametrize(("has_started", "num_reports"), [(False, 1), (True, 0)])
def test_an_error_is_reported_unless_the_supervisor_does_that(
    tmp_path: Path, has_started: bool, num_reports: int
) -> None:
    options = read_options(Sources.from_args([f"--checkpoint.store={tmp_path}"]))
    with pytest.raises(RuntimeError), reporting_failed_start(options) as on_started:
        if has_started:
            on_started()
        raise RuntimeError("unexpected")
    assert len([*tmp_path.glob("events/launch.*")]) == num_reports


def test_a_stop_ends_a_launch_before_it_prepares_anything(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    options = read_options(Sources.from_args([f"--checkpoint.store={tmp_path}"]))
    for name in ("exit_on_stop_signal", "ignore_output_errors"):
        monkeypatch.setattr(f"outlast.trainer.commands.launch.{name}", lambda: None)
    monkeypatch.setattr("outlast.trainer.commands.launch.read_options", lambda args: options)
    request_stop(str(tmp_path))
    with pytest.raises(HaltedError):
        launch_command([])
    assert [path.name for path in tmp_path.iterdir()] == ["stop.json"]
