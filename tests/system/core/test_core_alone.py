"""A copy of the core, without the rest of outlast, trains through a kill."""

import os
import shutil
import signal
import subprocess
import sys
import textwrap
from contextlib import ExitStack
from pathlib import Path

import core_loop
import torch
from manual import code_block
from paths import ROOT

import outlast
from outlast.audit import audit
from outlast.core.events import read_events
from outlast.launch.helpers.lighthouse import free_port

LIGHTHOUSE = """
import sys
from outlast.core.replication.lighthouse.command import lighthouse_command
lighthouse_command(sys.argv[1:])
"""
KILLED_IN_STEP_15 = """
import itertools, os, runpy, signal, sys
from torch.optim.optimizer import register_optimizer_step_pre_hook
steps = itertools.count(1)
register_optimizer_step_pre_hook(lambda *_: os.kill(os.getpid(), signal.SIGKILL) if next(steps) == 15 else None)
del sys.argv[0]
runpy.run_path(sys.argv[0], run_name="__main__")
"""


def copy_core(directory: Path) -> None:
    source, package = ROOT / "src/outlast", directory / "outlast"
    for name in ("core", "config", "utils"):
        shutil.copytree(source / name, package / name)
    shutil.copy(source / "errors.py", package)
    (package / "__init__.py").write_text(f"__version__ = {outlast.__version__!r}\n")


def plain_weights() -> dict[str, torch.Tensor]:
    model = core_loop.build_model()
    optimizer = torch.optim.SGD(model.parameters(), core_loop.LEARNING_RATE)
    for step in range(core_loop.STEPS):
        numbers = range(step * core_loop.MICROBATCHES, (step + 1) * core_loop.MICROBATCHES)
        (sum(core_loop.loss_sum(model, n) for n in numbers) / (len(numbers) * core_loop.SAMPLES)).backward()
        optimizer.step()
        optimizer.zero_grad()
    return model.state_dict()


def test_a_kill_changes_no_bit_of_a_run_on_the_core_alone(tmp_path: Path) -> None:
    copy_core(tmp_path)
    with ExitStack() as stack:

        def python(*args: object) -> subprocess.Popen[bytes]:
            env = os.environ | {"PYTHONPATH": str(tmp_path)}
            process = stack.enter_context(subprocess.Popen([sys.executable, *map(str, args)], cwd=tmp_path, env=env))
            stack.callback(process.kill)
            return process

        def start_lighthouse() -> str:
            address = f"127.0.0.1:{free_port()}"
            python("-c", LIGHTHOUSE, f"--bind={address}", "--state=none", "--http=none")
            return f"http://{address}"

        assert python("-c", "import outlast.programs").wait(60) == 1
        undisturbed = [core_loop.__file__, "undisturbed", start_lighthouse()]
        assert [each.wait(300) for each in [python(*undisturbed, group, 2) for group in (0, 1)]] == [0, 0]

        killed = [core_loop.__file__, "killed", start_lighthouse()]
        survivor = python(*killed, 0, 2)
        assert python("-c", KILLED_IN_STEP_15, *killed, 1, 2).wait(300) == -signal.SIGKILL
        assert python(*killed, 1, 2).wait(300) == 0 and survivor.wait(300) == 0

    events = read_events(tmp_path / "killed")
    verdict = audit(events)
    assert verdict.finished and not verdict.broken
    assert [event["step"] for event in events if event["kind"] == "heal" and event["group"] == 1][-1] == 15
    healed = torch.load(tmp_path / "killed/model-1.pt")
    torch.testing.assert_close(healed, torch.load(tmp_path / "undisturbed/model-0.pt"), rtol=0, atol=0)
    torch.testing.assert_close(healed, plain_weights())


def test_the_architecture_page_shows_this_program() -> None:
    shown = textwrap.indent(code_block("architecture", "engine.attach("), "    ")
    assert shown in Path(core_loop.__file__).read_text()
