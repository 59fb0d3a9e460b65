"""`outlast launch` with the user's program: modules, worker threads and torchrun's environment."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from cases import in_release
from forked import Forked, outlast

from outlast.core.run_dir.checkpoint_files import done_marker
from outlast.errors import EXIT_FAILED, EXIT_OK, EXIT_REFUSED, EXIT_STOPPED
from outlast.utils.user_program import Program, split_program

TRAINING = """
import json, os, signal, sys, threading, time
from concurrent.futures import ThreadPoolExecutor
import torch, outlast

def train(on_step=lambda step: None, steps=6):
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with outlast.run("run", model, optimizer, steps=steps, microbatches=4) as run:
        for step in run:
            on_step(step)
            for unit in step:
                unit.backward(model(torch.randn(8, 4)).square().mean(), 8)
            optimizer.step()
            optimizer.zero_grad()
"""


def launch(directory: Path, *args: str) -> tuple[int, str]:
    """Run `outlast launch` with the run directory `directory/run`, and return its exit code and output."""
    end = args.index("--") if "--" in args else len(args)
    done = outlast("launch", *args[:end], "--run-dir", directory / "run", "--page=off", *args[end:], cwd=directory)
    return done.returncode, done.stdout + done.stderr


def launch_script(directory: Path, body: str, *args: str) -> tuple[int, str]:
    """Launch one group of a script that consists of `TRAINING` and `body`."""
    (directory / "train.py").write_text(TRAINING + body)
    return launch(directory, "train.py", "--groups=1", *args)


@pytest.fixture
def package(tmp_path: Path) -> Path:
    """Return a directory with a package whose modules use relative imports."""
    main = (
        "from .training import *\ntrain()\n"
        "print('seen', json.dumps([sys.argv, sys.path[0], __name__, __package__, __spec__.name]))"
    )
    files = {"__init__.py": "", "training.py": TRAINING, "__main__.py": main, "bare/__init__.py": ""}
    for name, text in files.items():
        (tmp_path / "project" / name).parent.mkdir(exist_ok=True)
        (tmp_path / "project" / name).write_text(text)
    return tmp_path


# Modules -------------------------------------------------------------------------------------------


@pytest.mark.parametrize("flag", [["-m", "a.b"], ["--module", "a.b"], ["--module=a.b"]])
def test_module_flag_is_split_from_options_and_program_arguments(flag: list[str]) -> None:
    program, options, _ = split_program(["--groups", "2", *flag, "--page=off", "--", "-m", "x.py"])
    assert program == Program("a.b", ("-m", "x.py"), str(Path.cwd()))
    assert options == ["--groups", "2", "--page=off"]


@pytest.mark.parametrize(
    ("args", "message"),
    [
        (["-m", "project.trian"], "-m project.trian: no such module in"),
        (["-m", "absent.train"], "-m absent.train: no such module in"),
        (["-m", "project.bare"], "a package without __main__.py"),
        (["-m", "train.py"], "pass a script without -m"),
        (["-m", "--groups=2"], "-m: a value is missing"),
        (["-m", "project", "train.py"], "both -m project and train.py"),
    ],
)
def test_bad_module_is_rejected_in_one_line_before_anything_starts(
    package: Path, args: list[str], message: str
) -> None:
    code, out = launch(package, *args)
    assert code == EXIT_REFUSED and message in out and out.count("\n") == 1, out
    assert not (package / "run").exists()


def test_module_runs_under_the_torchrun_entry_point(package: Path) -> None:
    out = package / "out"
    process = Forked(["-P", "-m", "outlast.script", "-m", "project", "--", "x"], out, None, os.environ, package)
    assert process.wait(120.0) == EXIT_OK and '__main__.py", "x"]' in out.read_text(), out.read_text()


# Commands ------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("name", "message"), [("sh", "as Python"), ("absent", "not found"), ("a.toml", "--config")])
def test_other_command_is_rejected_in_one_line(tmp_path: Path, name: str, message: str) -> None:
    (tmp_path / "a.toml").touch()
    code, out = launch(tmp_path, name)
    assert code == EXIT_REFUSED and message in out and out.count("\n") == 1, out


def test_a_command_after_the_options_is_told_to_come_first(tmp_path: Path) -> None:
    code, out = launch(tmp_path, "--groups=2", "sh")
    assert code == EXIT_REFUSED and "put the command first: outlast launch sh [OPTIONS]" in out, out


# The built-in trainer's settings -------------------------------------------------------------------


@pytest.mark.parametrize(
    ("flag", "meant"),
    [("--lr", ""), ("--epochs", ""), ("--group", "--groups"), ("--data-paralel", "--data-parallel")],
)
def test_unknown_flag_explains_how_to_pass_it_to_the_script(tmp_path: Path, flag: str, meant: str) -> None:
    hint = f" (did you mean {meant}?)" if meant else ""
    code, out = launch_script(tmp_path, "", flag, "2")
    assert code == EXIT_REFUSED and f"unknown launcher argument {flag}{hint};" in out, out
    assert f"outlast launch train.py [OPTIONS] -- {flag}" in out and "optimizer.lr" not in out


# Worker threads ------------------------------------------------------------------------------------


IGNORES_EXCEPTIONS = """
def end_once(step):
    if step == 3 and not os.path.exists("ended"):
        os.mknod("ended")  # a restart would undo a file that the script is seen to write
        {action}

try:
    train(end_once)
except BaseException:
    pass
"""


@pytest.mark.parametrize(
    ("action", "expected", "message"),
    [
        ("raise OSError('transient')", EXIT_OK, "ended before its run was finished"),  # the restart finishes it
        ("os.kill(os.getpid(), signal.SIGTERM)", EXIT_STOPPED, "stopped as asked"),
        ("os._exit(0)", EXIT_FAILED, "its run is unfinished"),
        *in_release(("sys.exit(0)", EXIT_REFUSED, "call run.end() instead")),
    ],
)
def test_a_launch_exits_with_0_only_if_the_run_is_finished(tmp_path, action, expected, message) -> None:
    code, out = launch_script(tmp_path, IGNORES_EXCEPTIONS.format(action=action))
    assert code == expected and message in out, out
    assert bool(done_marker(tmp_path / "run")) == (code == EXIT_OK)


@pytest.mark.parametrize(
    ("statement", "expected"),
    [
        ("loop(); sys.exit(0)", EXIT_OK),
        ("with contextlib.suppress(SystemExit): loop(stop_at=3)", EXIT_STOPPED),
        *in_release(
            ("try: loop(stop_at=3)\n    finally: sys.exit(0)", EXIT_STOPPED),
            ("loop(end_at=3)", EXIT_OK),
        ),
    ],
)
def test_the_exit_code_follows_the_run_if_the_with_block_exits_or_catches_a_stop(tmp_path, statement, expected) -> None:
    body = f"""
import contextlib
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)

def loop(stop_at=0, end_at=0):
    for step in run:
        for _ in step:
            model(torch.ones(4)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        if step == stop_at:
            os.kill(os.getpid(), signal.SIGTERM)
        if step == end_at:
            run.end()
            sys.exit(0)

with outlast.run("run", model, optimizer, steps=6) as run:
    {statement}
"""
    code, out = launch_script(tmp_path, body)
    assert code == expected and "0 restarts" in out, out
    assert bool(done_marker(tmp_path / "run")) == (code == EXIT_OK)


def test_a_run_that_ends_before_its_planned_step_is_reported_as_complete(tmp_path) -> None:
    body = """
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
with outlast.run("run", model, optimizer, steps=6) as run:
    for step in run:
        for _ in step:
            model(torch.ones(4)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        if step == 3:
            run.end()
"""
    for _ in ("trains", "finds the run finished"):
        code, out = launch_script(tmp_path, body)
        assert code == EXIT_OK and "finished: step 3/3 " in out, out


def test_an_error_after_the_last_commit_fails_the_launch_even_if_the_with_block_catches_it(tmp_path) -> None:
    body = """
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
with outlast.run("run", model, optimizer, steps=10) as run:
    try:
        for step in run:
            for _ in step:
                (model(torch.ones(4)).sum() * float("nan")).backward()
            optimizer.step()
            optimizer.zero_grad()
    except Exception:
        pass
"""
    code, out = launch_script(tmp_path, body)
    assert code != EXIT_OK and "in a row were skipped (training.max_skipped_steps), the last at step 10" in out
    assert not done_marker(tmp_path / "run")


def test_a_caught_error_from_a_second_loop_over_the_microbatches_is_reported(tmp_path) -> None:
    body = """
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
with outlast.run("run", model, optimizer, steps=10) as run:
    try:
        for step in run:
            for _ in step:
                model(torch.ones(4)).sum().backward()
            for _ in step:
                model(torch.ones(4)).sum().backward()
                optimizer.step()
    except Exception:
        pass
"""
    code, out = launch_script(tmp_path, body)
    assert code != EXIT_OK and "an optimizer or scheduler stepped inside microbatch" in out, out
    assert not done_marker(tmp_path / "run")


def test_signal_relay_keeps_the_default_action_outside_a_run() -> None:
    code = "import os, signal; from outlast.utils.processes.signals import SignalRelay; SignalRelay().install(); "
    code += "os.kill(os.getpid(), signal.SIGTERM); print('survived')"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == -signal.SIGTERM
