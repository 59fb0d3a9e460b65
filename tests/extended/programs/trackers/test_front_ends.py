"""What TensorBoard and Weights & Biases show of a run whose leader changes, in every front end."""

import os
import signal
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from cases import in_full
from forked import FRAMEWORKS, outlast
from paths import PROGRAMS_DIR
from runs import BaseLaunch, ending_processes, eventually, settings
from titan_jobs import write_assets
from tracker_services import WandbService, shown_steps, wandb_service

from outlast.audit import Audit
from outlast.errors import EXIT_STOPPED

STEPS = 24


class FrontEnd(NamedTuple):
    """The loss's tag in TensorBoard, the step's key in Weights & Biases, and the number of the first step in both."""

    tag: str
    step_key: str
    first_step: int = 1


FRONT_ENDS = {
    "loop": FrontEnd("loss", "step"),
    "trainer": FrontEnd("loss", "step"),
    "transformers": FrontEnd("train/loss", "train/global_step"),
    "lightning": FrontEnd("loss", "trainer/global_step", first_step=0),
    "titan": FrontEnd("loss_metrics/global_avg_loss", "_step"),
}


class Host(BaseLaunch):
    """A held launch of a front end in a new directory, with a store beside it."""

    def __init__(self, directory: Path, name: str, groups: int, request: pytest.FixtureRequest) -> None:
        directory.mkdir()
        self.cwd, self._name, self._uses_wandb = directory, name, "service" in request.fixturenames
        self._struck_steps: set[int] = set()
        if name == "titan":
            self.server = request.getfixturevalue("titan")("0.3")._server
            write_assets(directory)
        elif name in ("transformers", "lightning"):
            self.server = FRAMEWORKS
        super().__init__(directory / "run", groups, out=directory.parent, held=True)

    def _arguments(self, options: list[str], overrides: dict[str, Any]) -> list[str]:
        options = [*options, "--page=off", f"--checkpoint.store={self.cwd.parent}/store"]
        if self._name == "trainer":
            trackers = {"metrics__enable_tensorboard": "true", "metrics__enable_wandb": str(self._uses_wandb).lower()}
            return [*options, *settings(training__steps=STEPS, metrics__log_freq=1, **trackers)]
        if self._name == "titan":
            case = f"llama-steps{STEPS}{'-trackers' * self._uses_wandb}"
            return [str(PROGRAMS_DIR / "titan_program.py"), *options, "--", case, "out"]
        return [str(PROGRAMS_DIR / "logged_training.py"), *options, "--data-parallel=2", "--", self._name, str(STEPS)]

    def reference(self, **trajectory: Any) -> Audit:
        raise NotImplementedError

    def kill(self, group: int, number: signal.Signals = signal.SIGKILL) -> int:
        if self._name in ("transformers", "lightning"):  # a kill in the update loses that step's logs
            self._struck_steps.add(self.step() + 1)
        return super().kill(group, number)

    def missing(self, logged: list[int], num_steps: int) -> set[int]:
        """Return the steps that a tracker should have but doesn't, counted from 1."""
        shift = 1 - FRONT_ENDS[self._name].first_step
        return {*range(1, num_steps + 1)} - {step + shift for step in logged} - self._struck_steps

    def train(self, *groups: int, num_steps: int = 3) -> int:
        """Make steps on some groups, and return the last once they have logged it."""
        self.wait_ready(*groups)
        self.allow(step := self.step() + num_steps)
        self.wait_step(step - 1)
        since = time.time()
        eventually(lambda: self._ready_step(groups, since) == step + 1, f"the end of step {step}")
        return step


@pytest.fixture(autouse=True)
def end_processes() -> Iterator[None]:
    with ending_processes():
        yield


@pytest.fixture
def service(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[WandbService]:
    with wandb_service() as running:
        for name, value in running.env(tmp_path).items():
            monkeypatch.setenv(name, value)
        yield running


def finish_on_new_host(first: Host, name: str, request: pytest.FixtureRequest) -> None:
    os.kill(first.pid, signal.SIGTERM)
    assert "Traceback" not in first.end_in_order(EXIT_STOPPED)
    second = Host(first.cwd.with_name("second"), name, 1, request)
    second.release()
    assert "Traceback" not in second.end_in_order()


@pytest.mark.parametrize("name", FRONT_ENDS)
def test_tensorboard_shows_every_step(
    name: str, tmp_path: Path, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    def check(directory: Path, num_steps: int) -> None:
        assert len({file.parent for file in directory.rglob("*tfevents*")}) == 1
        (curves,) = shown_steps(directory).values()
        assert host.missing(curves[FRONT_ENDS[name].tag], num_steps) == set()

    host = Host(tmp_path / "first", name, 2, request)
    host.train(0, 1)
    host.kill(0, signal.SIGSTOP)
    host.train(1)
    host.kill(0, signal.SIGCONT)
    check(host.cwd, host.train(0, 1))
    host.kill(0)
    check(host.cwd, host.train(0, 1))
    monkeypatch.setenv("TZ", "UTC-3")  # so that a directory named after the time would differ
    finish_on_new_host(host, name, request)
    assert outlast("download", tmp_path / "store", tmp_path / "result").returncode == 0
    check(tmp_path / "result", STEPS)
    if name == "lightning":
        assert [file.read_text() for file in tmp_path.glob("result/**/hparams.yaml")] == ["width: 4\n"]


@pytest.mark.parametrize("name", ["loop", "trainer", "transformers", *in_full("lightning", "titan")])
def test_training_continues_while_wandb_is_down_and_only_the_last_leader_finishes_the_run(
    name: str, service: WandbService, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    _, key, first_step = FRONT_ENDS[name]

    def count_opened() -> int:
        return sum("run started" in log.read_text() for log in host.cwd.rglob("run-*/logs/debug.log"))

    def wait_until_received(*groups: int) -> None:
        """Wait until the service has all steps. With `step=`, wandb holds back the last one."""
        num_opened = 0

        def is_received() -> bool:
            nonlocal num_opened
            if (count := count_opened()) > num_opened:  # a run that has opened late is used from the next step on
                num_opened = count
                host.train(*groups, num_steps=1)
            return host.step() + first_step - 1 - (key == "_step") in service.history(key)

        eventually(is_received, "the metrics")

    host = Host(tmp_path / "first", name, 2, request)
    host.train(0, 1)
    wait_until_received(0, 1)
    service.is_down = True
    host.kill(0, signal.SIGSTOP)
    host.train(1)
    service.is_down = False
    wait_until_received(1)
    host.kill(0, signal.SIGCONT)
    host.train(0, 1)
    wait_until_received(0, 1)
    finish_on_new_host(host, name, request)
    assert service.exit_codes == [0] and len(service.run_ids) == 1
    missing = host.missing(service.history(key), STEPS)
    assert len(missing) <= 2 * (key == "_step"), missing
