"""Whatever training changes is restored by a resume and by a heal, or a message names it."""

import gc
import logging
import os
import re
import runpy
import signal
import sys
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from cases import by_check
from parity.healing import InProcessHeal
from parity.hidden_state import FRONTENDS, KINDS, STATELESS, STEPS, Script

from outlast.errors import EXIT_STOPPED, UserError
from outlast.utils.messages.log import logger

NUM_SCRIPTS = by_check(1, release=30, full=1000)

pytestmark = pytest.mark.filterwarnings("ignore")  # of the frameworks, about such small programs


@pytest.fixture(autouse=True)
def cheap_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Skip recording the test suite's source files and flushing to disk, which take much of such short runs."""
    monkeypatch.setattr("outlast.programs.records.program_record.imported_user_files", list)
    monkeypatch.setattr(os, "fsync", lambda _: None)


class Harness(logging.Handler):
    """Runs a script as a module of its own, and records its steps, its final weights and outlast's complaints."""

    _outlast_untracked = True

    def __init__(self, file: Path, folder: str, stop_step: int = 0, reset_step: int = 0) -> None:
        super().__init__()
        self.folder, self._stop_step, self._reset_step = str(file.parent / folder), stop_step, reset_step
        self.steps, self.messages = list[int](), list[str]()
        self.weights: Any = None
        self.has_failed = False
        logger.addHandler(self)
        try:
            model = runpy.run_path(str(file), {"harness": self}, "generated_script")["model"]
            self.weights = [p.tolist() for p in model.parameters()]
        except (SystemExit, UserError) as e:
            if getattr(e, "code", None) != EXIT_STOPPED:
                self.has_failed = True
                self.messages.append(f"{e} {e.__context__}")
        finally:
            logger.removeHandler(self)

    def emit(self, record: logging.LogRecord) -> None:
        if record.levelno >= logging.ERROR or record.getMessage().startswith("warning:"):
            self.messages.append(record.getMessage())

    def after_step(self, step: int) -> bool:
        """Stop the run if that is due. Return whether the script should reset its variable."""
        self.steps.append(step)
        if step == self._stop_step:
            os.kill(os.getpid(), signal.SIGTERM)
        return step == self._reset_step


def write(script: Script, folder: Path) -> Path:
    if script.frontend != "loop" and script.frontend not in sys.modules:
        exec(FRONTENDS[script.frontend].imports, {})
        gc.freeze()  # transformers begins each run with a collection
    (file := folder / "train.py").write_text(script.source())
    return file


def check(script: Script, folder: Path) -> None:
    """Assert that a resumed run and a healed group end with the weights of an undisturbed run."""
    file = write(script, folder)

    def is_named(*runs: Harness) -> bool:
        text = " ".join(message for run in runs for message in run.messages)
        return not KINDS.get(script.kind, STATELESS).is_restorable and bool(re.search(rf"\b{script.name}\b", text))

    reference = Harness(file, "reference")
    if reference.has_failed and is_named(reference):
        return
    assert reference.weights, f"the undisturbed run of {script} failed: {reference.messages}"
    with closing(InProcessHeal(script.heal_step)) as heal:
        with heal.donating():
            donor = Harness(file, "donor", script.stop_step)
        if donor.has_failed and is_named(donor):
            return
        has_stopped = donor.steps[-1] - script.stop_step in (0, 1)  # a stop may make one more step, and discard it
        assert not donor.has_failed and has_stopped, f"{script} didn't stop: {donor.messages}"
        with heal.joining(script.replays):
            healed = Harness(file, "joiner")
    name = "moved" if script.moves and script.frontend == "loop" else "donor"
    resumed = Harness(file, (folder / "donor").rename(folder / name).name)
    runs = {"resume": resumed, "heal": healed}
    wrong = {what: r.messages for what, r in runs.items() if r.weights != reference.weights and not is_named(donor, r)}
    assert not wrong, f"other weights after {wrong}: {script} in {file}"
    assert all(len({*run.steps}) < STEPS for run in runs.values()), f"{script} started over"


def marks_of(seed: int) -> list[pytest.MarkDecorator]:
    is_on_device = "DEVICE" in KINDS[Script.draw(seed).kind].initial
    return [pytest.mark.also_on_gpu] if is_on_device else []


@pytest.mark.parametrize("seed", [pytest.param(seed, marks=marks_of(seed)) for seed in range(NUM_SCRIPTS)])
def test_hidden_state_is_restored_or_named(seed: int, tmp_path: Path) -> None:
    check(Script.draw(seed), tmp_path)
