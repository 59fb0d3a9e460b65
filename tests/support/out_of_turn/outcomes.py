"""Runs a generated script, and collects what a user would see of it."""

import json
import re
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Literal, NamedTuple

from forked import FRAMEWORKS, OUTLAST
from holds import Hold, hold_env
from out_of_turn.places import PLACES, Place
from out_of_turn.scripts import script_source
from out_of_turn.states import State
from shared_session import shared_directory

from outlast.errors import EXIT_STOPPED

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
        """The lines with which outlast has ended a process."""
        return re.findall(r"\boutlast: (?!warning|notice)(?!.*so every group).*", self.output) if self.code else []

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
    if mode != "plain" and place.launch:
        _launch(place, mode, directory)
    elif mode == "disturbed":
        if FRAMEWORKS.record(directory, ["train.py"], STOPS="1") == EXIT_STOPPED:
            FRAMEWORKS.record(directory, ["train.py", "again"])  # another command has its data checked
    else:
        FRAMEWORKS.record(directory, ["train.py"])


def _launch(place: Place, mode: Mode, directory: Path) -> None:
    words = [*OUTLAST, "launch", "train.py", "--run-dir=run", "--page=off", *place.launch]
    holds = [Hold(0, groups=2)] if "--groups=2" in place.launch else []
    if mode == "disturbed":
        words.append(f"--chaos={place.chaos}")
        holds += place.holds
    FRAMEWORKS.record(directory, words, **hold_env(*holds))
