"""How much time a launcher gives its groups after a signal, and after `outlast stop`."""

import signal
import time
from pathlib import Path
from unittest.mock import Mock

import pytest

from outlast.core.lifecycle.ending import LaunchResult
from outlast.core.store.stop_request import StopRequest
from outlast.errors import EXIT_OK
from outlast.launch import stop_handler
from outlast.launch.shutdown import ShutdownController
from outlast.launch.stop_handler import StopHandler
from outlast.utils.processes.stop_token import EXTRA_GRACE_S

STOP_S = 30.0


class Launcher:
    """The parts of a launcher that a stop concerns, on a clock that stands still, after `outlast stop` was run."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now = 0.0
        monkeypatch.setattr(time, "monotonic", lambda: self.now)
        monkeypatch.setattr(stop_handler, "StopWatcher", lambda run_dir: Mock(request=StopRequest("store", 1.0)))
        self.loop = Mock(signals=[], run_dir=Path())
        self.pool = Mock(groups=[], options=Mock(stop_s=STOP_S))
        self.shutdown = ShutdownController(self.pool, Mock(), self.loop.log)
        self.stop = StopHandler(self.loop, self.pool, self.shutdown, outputs=None, files=None)

    def poll(self, now: float) -> float:
        """Act on the requests at a time, and return the groups' deadline."""
        self.now = now
        self.stop.poll()
        assert self.shutdown.state and self.shutdown.state.terminated
        return self.shutdown.state.deadline_s


def test_a_stop_by_command_has_extra_time_until_a_signal_arrives(monkeypatch: pytest.MonkeyPatch) -> None:
    launcher = Launcher(monkeypatch)
    assert launcher.poll(0) == launcher.poll(100) == STOP_S + EXTRA_GRACE_S and not launcher.stop.is_late()
    launcher.pool.extend_grace.assert_called_once()
    for now in (100, 110):
        launcher.loop.signals.append(signal.SIGTERM)
        assert launcher.poll(now) == 100 + STOP_S
    launcher.pool.withdraw_extension.assert_called_once()
    launcher.now = 101 + STOP_S
    assert launcher.stop.is_late()


def test_a_signal_that_comes_first_gets_no_extra_time(monkeypatch: pytest.MonkeyPatch) -> None:
    launcher = Launcher(monkeypatch)
    launcher.loop.signals.append(signal.SIGTERM)
    assert launcher.poll(0) == STOP_S
    launcher.pool.extend_grace.assert_not_called()


def test_a_stop_ends_the_groups_of_a_finished_run_and_leaves_time_for_its_outputs(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    launcher = Launcher(monkeypatch)
    launcher.shutdown.let_finish(finished := LaunchResult(EXIT_OK, "finished"))
    assert launcher.poll(0) == STOP_S and launcher.shutdown.result == finished
    launcher.now = 10 * STOP_S
    assert not launcher.stop.is_late()
