"""`outlast launch --lighthouse`: hosts that share only a lighthouse train one run, each in its own run directory."""

import os
import signal
from pathlib import Path
from typing import Any

from holds import Hold
from runs import Process, TrainerLaunch, eventually, reference

from outlast.audit import audit, compare
from outlast.audit.event_source import open_run
from outlast.audit.verdict import audit_run
from outlast.core.events import read_events
from outlast.launch.helpers.lighthouse import free_port

STEPS = 12


class Hosts:
    """Starts launchers that share one lighthouse.

    Args:
        directory: Holds one run directory per host.
        overrides: Config settings of the run.
    """

    def __init__(self, directory: Path, **overrides: Any) -> None:
        self._directory, self._port = directory, free_port()
        self._overrides = {"training__steps": STEPS, **overrides}
        self._lighthouse_starts = 0
        self.start_lighthouse()

    def start_lighthouse(self) -> None:
        """Start a lighthouse without stored state, always on the same address."""
        self._lighthouse_starts += 1
        args = [f"--bind=127.0.0.1:{self._port}", "--heartbeat-timeout-ms=500", "--http=none", "--state=none"]
        self.lighthouse = Process(self._directory / f"lighthouse{self._lighthouse_starts}.out", "lighthouse", *args)

    def launch(self, name: str, **overrides: Any) -> TrainerLaunch:
        """Start a launcher on the simulated host `name`, which may have run one before."""
        return TrainerLaunch(
            self._directory / name, 1, lighthouse=f"127.0.0.1:{self._port}", **self._overrides | overrides
        )

    def assert_matches_reference(self, *launches: TrainerLaunch) -> None:
        """Check that all launchers exit cleanly, and that together they match an uninterrupted run bitwise."""
        for launch in launches:
            launch.end_in_order()
        verdict = audit([e for run in self._directory.glob("*/events") for e in read_events(run.parent)])
        compared = compare(verdict, reference(1, training__steps=STEPS))
        assert verdict.finished and verdict.broken == () and compared.same, (verdict.broken, compared.difference)


def kill(launch: TrainerLaunch) -> None:
    """Simulate the loss of a host."""
    os.kill(launch.pid, signal.SIGKILL)
    launch.end()


def test_new_hosts_resume_from_the_store_after_all_hosts_are_lost(tmp_path: Path) -> None:
    hosts = Hosts(tmp_path, checkpoint__store=tmp_path / "bucket" / "mine", checkpoint__interval=5)
    lost = [hosts.launch(name, held=True) for name in ("first", "second")]
    for launch in lost:
        launch.allow(7)
    eventually(lambda: any(e["action"] == "store" for run in lost for e in run.events("checkpoint")), "an upload")
    for launch in lost:
        kill(launch)
    replacements = [hosts.launch(name, holds=[Hold(10, groups=2)]) for name in ("third", "fourth")]
    hosts.assert_matches_reference(*replacements)
    assert min(e["step"] for launch in replacements for e in launch.events("commit")) > 5
    store = tmp_path / "bucket" / "mine"
    uploaders = {e["life"] for launch in lost for e in launch.events("checkpoint") if e["action"] == "store"}
    assert uploaders <= {e["life"] for e in read_events(store) if e["kind"] == "start"}
    with open_run(str(store)) as stored:  # which may lack the last events of the lost hosts
        verdict = audit_run(stored)
    assert verdict.finished and verdict.final_digest == reference(1, training__steps=STEPS).final_digest


def test_launcher_waiting_for_its_lighthouse_stops_on_sigterm(tmp_path: Path) -> None:
    port = free_port()
    launch = TrainerLaunch(tmp_path / "run", 1, lighthouse=f"http://127.0.0.1:{port}")
    eventually(lambda: f"waiting for the lighthouse at http://127.0.0.1:{port}: " in launch.output(), "it waits")
    os.kill(launch.pid, signal.SIGTERM)
    assert launch.end(10.0) == 143
