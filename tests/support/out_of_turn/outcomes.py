"""Runs a generated script, and collects what a user would see of it."""

import json
import os
import re
import signal
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Literal, NamedTuple

from forked import FRAMEWORKS, OUTLAST, Forked
from holds import Hold, hold_env
from runs import TIMEOUT_S, eventually
from shared_session import shared_directory

from out_of_turn.places import PLACES, Place
from out_of_turn.scripts import script_source
from out_of_turn.states import State
from outlast.errors import EXIT_REFUSED, EXIT_STOPPED

ABORTED = -signal.SIGKILL
"""The exit code of a launch that the test has ended, because its groups kept failing."""
Mode = Literal["plain", "undisturbed", "disturbed"]
Result = dict[str, list[float]]
"""The final `value` of a state, the `weights` that depend on it, and what was `logged` of it."""


class Visit(NamedTuple):
    """A call of a script's `visit`. `index` is the position of the only state that it has changed, or None for all."""

    pid: int
    number: int
    index: int | None


@dataclass(frozen=True)
class Outcome:
    """How a script has ended.

    Attributes:
        states: The states that it has changed.
        code: The exit code of its last command.
        output: What its commands have printed.
        results: For each process that has reached the script's end, the result of each state.
        directory: Holds the script and its run.
    """

    states: Sequence[State]
    code: int
    output: str
    results: Sequence[dict[str, Result]]
    directory: Path

    @property
    def is_finished(self) -> bool:
        return self.code == 0 and bool(self.results)

    @property
    def warnings(self) -> list[str]:
        return re.findall(r"\bwarning: .*", self.output)

    @property
    def errors(self) -> list[str]:
        """The lines with which outlast has ended a process. The run may have finished without a rejected group."""
        if self.code == 0 and f"rejected (exit code {EXIT_REFUSED})" not in self.output:
            return []
        return re.findall(r"\boutlast: (?!warning|notice)(?!.*so every group).*", self.output)

    def visits(self, state: State) -> list[Visit]:
        """Return the calls that have changed a state, including those that were undone."""
        found = re.findall(r"<visit (\d+) (\d+) (\w+)>", self.output)
        visits = [Visit(int(pid), int(number), None if i == "None" else int(i)) for pid, number, i in found]
        return [visit for visit in visits if visit.index in (None, self.states.index(state))]


def outcome_of(place: str, states: Sequence[State], mode: Mode) -> Outcome:
    """Return the outcome of the script that changes some states at a place. It runs once in a session."""
    key = (mode, [state.id for state in states])
    directory = shared_directory(place, key, partial(_run, PLACES[place], states, mode))
    results = [json.loads(text) for file in sorted(directory.glob("result-*.json")) if (text := file.read_text())]
    output = "".join(file.read_text() for file in sorted(directory.glob("out?.txt")))
    return Outcome(states, int((directory / "code").read_text()), output, results, directory)


def _run(place: Place, states: Sequence[State], mode: Mode, directory: Path) -> None:
    (directory / "train.py").write_text(script_source(place.frontend, place.parts, states, mode == "plain"))
    fault = place.fault if mode == "disturbed" else ""
    if mode != "plain" and place.launch:
        _launch(place, mode, directory, fault)
    elif FRAMEWORKS.record(directory, ["train.py"], FAULT=fault) == EXIT_STOPPED:
        FRAMEWORKS.record(directory, ["train.py", "again"])  # another command has its data checked


def _launch(place: Place, mode: Mode, directory: Path, fault: str) -> None:
    words = [*OUTLAST, "launch", "train.py", "--run-dir=run", "--page=off", *place.launch]
    holds = [Hold(0, groups=2)] if "--groups=2" in place.launch and place.is_exact else []
    if mode == "disturbed":
        words.append(f"--chaos={place.chaos}")
        holds += place.holds
    env = {**os.environ, **FRAMEWORKS.env, **hold_env(*holds), "FAULT": fault}
    launcher = Forked(words, directory / "out0.txt", None, env, directory, server=FRAMEWORKS)
    try:
        eventually(lambda: launcher.poll() is not None or _keeps_failing(directory), f"the end of {directory}")
    finally:
        launcher.kill()
    (directory / "code").write_text(str(launcher.wait(TIMEOUT_S)))


def _keeps_failing(directory: Path) -> bool:
    """Return whether a launch's groups have diverged, or have failed more than once each. It would go on for long."""
    failures = re.findall(r"outlast launch: g\d: exit code 1\b.*", (directory / "out0.txt").read_text())
    return len(failures) > 2 or any("diverged" in line for line in failures)
