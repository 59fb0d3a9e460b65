"""The store alone decides how a run continues: whatever the next host has, the run ends as the plain script does."""

import itertools
import os
import random
import shutil
import signal
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import pytest
import torch
from cases import by_check
from endings import ended, start
from forked import FRAMEWORKS, OUTLAST, Forked, outlast
from holds import Hold, StepLimit, hold_env
from paths import PROGRAMS_DIR
from shared_session import shared_directory

from outlast.core.events import last_commit
from outlast.core.store.checkpoint_store import CheckpointStore
from outlast.errors import EXIT_OK, EXIT_REFUSED, EXIT_STOPPED

SCRIPT = PROGRAMS_DIR / "last_checkpoint.py"
DISKS = ("empty", "same", "persistent_output", "other_run")
POOL = ("--with-others", "--fault_tolerance.interface=lo")
TIMEOUT_S = 300.0


class Scenario(NamedTuple):
    """A run whose first host is stopped or killed after a step, and the host that continues it."""

    framework: str
    is_adopted: bool
    """Whether the first host has a checkpoint that the plain script has written."""
    disk: str
    is_pool: bool
    step: int
    is_killed: bool


def scenarios() -> list[Scenario]:
    """Return all combinations. The first four have each disk, and each framework with and without a checkpoint."""
    draw, found = random.Random(0), list[Scenario]()
    starts = [*itertools.product([True, False], ["transformers", "lightning"])]
    for flip, shift, number in itertools.product(range(2), range(len(DISKS)), range(len(starts))):
        (is_adopted, framework), disk = starts[number], DISKS[(number + shift) % len(DISKS)]
        is_pool = (number in (1, 2)) != flip
        found.append(Scenario(framework, is_adopted, disk, is_pool, draw.randint(4, 10), draw.random() < 0.5))
    return found


def plain(framework: str, **env: str) -> Path:
    """Return the directory that the plain script leaves."""

    def run(directory: Path) -> None:
        code, output = FRAMEWORKS.run(directory, [SCRIPT, framework], **env)
        assert code == ("CRASH_AFTER" in env) and any((directory / "out").iterdir()), output

    return shared_directory("last_checkpoint", (framework, env), run)


def launch(host: Path, framework: str, *flags: str, **env: str) -> Forked:
    """Launch the script in a host's directory. The store and the log are beside that."""
    host.mkdir(exist_ok=True)
    words = [*OUTLAST, "launch", str(SCRIPT), "--page=off", "--data-parallel=1", "--checkpoint.interval=3"]
    words += [f"--checkpoint.store={host.parent / 'store'}", *flags, "--", framework]
    variables = {**os.environ, **FRAMEWORKS.env, "OUTLAST_TOKEN": "0123456789abcdef" * 2, **env}
    return Forked(words, host.parent / "log", None, variables, host, server=FRAMEWORKS)


def wait_until(condition: Callable[[], object], launcher: Forked, log: Path) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        assert launcher.poll() is None and time.monotonic() < deadline, log.read_text()
        time.sleep(0.2)


def replace_disk(host: Path, disk: str, framework: str) -> None:
    """Give a host's directory what the next host finds there."""
    if disk == "same":
        return
    lost = host.rename(host.with_name("lost"))
    if disk == "persistent_output":
        shutil.copytree(lost / "out", host / "out")
    elif disk == "other_run":
        shutil.copytree(plain(framework, SEED="1", CRASH_AFTER="4") / "out", host / "out")


def assert_plain_result(directory: Path, framework: str, **env: str) -> None:
    for words in (["download", "store", "result"], ["audit", "store"]):
        done = outlast(*words, cwd=directory, server=FRAMEWORKS)
        assert done.returncode == EXIT_OK and "changed settings" not in done.stdout, done.stdout + done.stderr
    torch.testing.assert_close(
        torch.load(directory / "result/final.pt"), torch.load(plain(framework, **env) / "final.pt")
    )


@pytest.mark.parametrize("scenario", scenarios()[: by_check(4, full=32)], ids=lambda each: "-".join(map(str, each)))
def test_the_next_host_ends_with_the_plain_scripts_weights(scenario: Scenario, tmp_path: Path) -> None:
    host, log, framework = tmp_path / "host", tmp_path / "log", scenario.framework
    if scenario.is_adopted:
        shutil.copytree(plain(framework, CRASH_AFTER="4") / "out", host / "out")
    first = launch(host, framework, **StepLimit(tmp_path / "limit", scenario.step).env)
    wait_until(CheckpointStore(str(tmp_path / "store")).valid_steps, first, log)
    wait_until(lambda: last_commit(next(host.glob("runs/*"))) >= scenario.step, first, log)
    os.kill(first.pid, signal.SIGKILL if scenario.is_killed else signal.SIGTERM)
    assert first.wait(TIMEOUT_S) in (EXIT_STOPPED, -signal.SIGKILL), log.read_text()

    replace_disk(host, scenario.disk, framework)
    assert launch(host, framework, *(POOL if scenario.is_pool else ())).wait(TIMEOUT_S) == EXIT_OK, log.read_text()
    assert "resumed from step" in log.read_text()
    assert_plain_result(tmp_path, framework)


@pytest.mark.parametrize("framework", by_check(["transformers"], full=["transformers", "lightning"]))
def test_an_empty_host_joins_an_adopted_run_before_its_first_step(framework: str, tmp_path: Path) -> None:
    shutil.copytree(plain(framework, CRASH_AFTER="4") / "out", tmp_path / "first/out")
    env = hold_env(Hold(0, groups=2))
    first = launch(tmp_path / "first", framework, *POOL, **env)
    wait_until((tmp_path / "store/startup/starting_point/record.json").exists, first, tmp_path / "log")
    second = launch(tmp_path / "second", framework, *POOL, **env)
    assert [first.wait(TIMEOUT_S), second.wait(TIMEOUT_S)] == [EXIT_OK] * 2, (tmp_path / "log").read_text()
    assert_plain_result(tmp_path, framework)


@pytest.mark.parametrize("disk", by_check(["same"], full=[*DISKS]))
@pytest.mark.parametrize("framework", ["transformers", "lightning"])
def test_the_next_host_doesnt_train_past_an_early_stop(framework: str, disk: str, tmp_path: Path) -> None:
    host, log = tmp_path / "host", tmp_path / "log"
    shutil.copytree(plain(framework, CRASH_AFTER="4") / "out", host / "out")
    first = launch(host, framework, STOP_AT="8", HANG="1")
    wait_until(lambda: "training has ended" in log.read_text(), first, log)
    first.kill()
    first.wait(TIMEOUT_S)

    replace_disk(host, disk, framework)
    assert launch(host, framework, STOP_AT="8").wait(TIMEOUT_S) == EXIT_OK, log.read_text()
    assert_plain_result(tmp_path, framework, STOP_AT="8")
    if disk == "same":  # the script asks to resume at every start, so only another command asks for more
        assert launch(host, framework, RESUME="1").wait(TIMEOUT_S) == EXIT_OK, log.read_text()
        assert "reopening the run" not in log.read_text() and "doesn't continue it" in log.read_text()
        assert launch(host, framework, "--allow-change=steps", RESUME="1").wait(TIMEOUT_S) == EXIT_OK, log.read_text()
        assert "reopening the run" in log.read_text()


def test_a_finished_run_stays_finished_without_its_checkpoints(tmp_path: Path) -> None:
    ended(start(tmp_path / "first"))
    shutil.rmtree(tmp_path / "store/checkpoints")
    assert "has finished at step 12" in ended(start(tmp_path / "second"), EXIT_REFUSED)
    for words in (["download", "store", "result"], ["audit", "store"]):
        done = outlast(*words, cwd=tmp_path)
        assert done.returncode == EXIT_OK, done.stdout + done.stderr
