"""Generated scripts with their own loops end with the plain script's bits, wherever they are interrupted."""

import random
import re
from pathlib import Path
from typing import NamedTuple

import pytest
from cases import by_check
from own_loops.forks import KILLED, Outcome, Script
from own_loops.generator import choose_kinds, generate
from own_loops.kinds import STATES

from outlast.audit import audit
from outlast.core.events import read_events
from outlast.errors import EXIT_OK, EXIT_REFUSED, EXIT_STOPPED

MAX_PROCESSES = 60
NUM_EPOCHS = 7


class Update(NamedTuple):
    """What a generated script prints of an update: its number in the run, its epoch, and its loss and weights."""

    number: int
    epoch: int
    results: str


def updates_in(output: str) -> list[Update]:
    lines = re.findall(r"^update (\d+) in epoch (\d+): (.*)", output, re.MULTILINE)
    return [Update(int(number), int(epoch), results) for number, epoch, results in lines]


def run_to_end(script: Script, code: int, **options: int | bool) -> list[Outcome]:
    """Repeat a process that exits with a code until the run is finished, and check its result and its audit."""
    outcomes = [script.run(**options)]  # pyright: ignore[reportArgumentType]
    while outcomes[-1].code == code and len(outcomes) < MAX_PROCESSES:
        outcomes.append(script.run(**options))  # pyright: ignore[reportArgumentType]
    assert_as_plain(script, outcomes)
    return outcomes


def assert_as_plain(script: Script, outcomes: list[Outcome]) -> None:
    """Check that some processes have finished a run with the plain script's result, and without a warning."""
    context = describe(script, outcomes[-4:])
    assert (outcomes[-1].code, outcomes[-1].result) == (EXIT_OK, script.expected), context
    assert not [each.output for each in outcomes if "warning" in each.output.replace("UserWarning", "")], context
    report = audit(read_events(script.run_dir))
    assert report.finished and not report.broken, report.broken


def describe(script: Script, outcomes: list[Outcome]) -> str:
    return "\n".join([script.file.read_text(), *(f"{each.output}exit code {each.code}" for each in outcomes)])


@pytest.mark.parametrize("seed", range(by_check(2, release=18, full=270)))
def test_a_stop_after_every_step_changes_no_bit(tmp_path: Path, seed: int) -> None:
    script = Script(tmp_path, generate(seed))
    assert len(run_to_end(script, EXIT_STOPPED, interval=100, fault_after=1, stops=True)) > 2
    assert script.run().result == script.expected  # the finished run gives the rest of the script the same values


@pytest.mark.parametrize("seed", range(3, 3 + by_check(2, release=18, full=270)))
def test_a_kill_in_every_step_changes_no_bit(tmp_path: Path, seed: int) -> None:
    """Each process stores one step, and dies in the next."""
    script = Script(tmp_path, generate(seed))
    assert len(run_to_end(script, KILLED, fault_after=2)) > 1


@pytest.mark.parametrize("seed", range(by_check(2, release=24, full=360)))
def test_three_faults_in_different_epochs_change_no_kind_of_state_or_data(tmp_path: Path, seed: int) -> None:
    rng = random.Random(f"faults {seed}")
    script = Script(tmp_path, generate(seed, choose_kinds(seed), NUM_EPOCHS))
    updates = updates_in(script.plain_output)
    interval = rng.choice([1, 2, 3, 5])
    outcomes = list[Outcome]()
    last_epoch = -1
    # A stop may wait for the next epoch, so each fault leaves two epochs for every later one.
    for latest_epoch, stops in zip((1, 3, 5), rng.sample([False, False, True, True], 3), strict=True):
        update = rng.choice([each for each in updates if last_epoch < each.epoch <= latest_epoch])
        outcomes.append(script.run(interval, stops=stops, fault_at=update.number))
        assert outcomes[-1].code == (EXIT_STOPPED if stops else KILLED), describe(script, outcomes)
        last_epoch = updates_in(outcomes[-1].output)[-1].epoch
    outcomes.append(script.run(interval))
    assert_as_plain(script, outcomes)
    # A run that began afresh would have the same result.
    assert "resumed from step" in outcomes[-1].output, describe(script, outcomes)


def resume_with_hidden_value(tmp_path: Path, seed: int, is_checked: bool = True) -> tuple[Script, Outcome]:
    """Hide a variable from the tracker, and resume from a checkpoint whose next two steps are recorded."""
    rng = random.Random(f"hidden {seed}")
    kinds = choose_kinds(seed)
    text = generate(seed, kinds, NUM_EPOCHS)
    script = Script(tmp_path, text)
    variables = [name for kind in kinds if kind in STATES.values() for name in kind.variables]
    # The tracker finds the generator in the class, from which `state` inherits it.
    variables += [name for name in ("state.batches", "state.hidden", "State.generator") if name.lower() in text]
    script.hidden = [rng.choice(variables or ["history"])]
    script.is_checked = is_checked
    updates = updates_in(script.plain_output)
    step = rng.randint(4, len(updates) - 3)
    # The steps after a stop end at an evaluation, which may lie between two epochs.
    stops = rng.random() < 0.5 and updates[step - 1].epoch == updates[step + 1].epoch
    first = script.run(step, stops=stops, fault_at=step if stops else step + 3)
    assert first.code == (EXIT_STOPPED if stops else KILLED), describe(script, [first])
    return script, script.run(rng.choice([1, 100]))


def has_missed_a_difference(script: Script, outcome: Outcome) -> bool:
    """Return whether a resume has exited with 0 and a wrong result, although its first two steps were wrong already."""
    is_affected = not {*updates_in(outcome.output)[:2]} <= {*updates_in(script.plain_output)}
    return is_affected and outcome.code == EXIT_OK and outcome.result != script.expected


@pytest.mark.parametrize("seed", range(by_check(2, release=24, full=360)))
def test_a_hidden_value_that_affects_the_checked_steps_is_noticed(tmp_path: Path, seed: int) -> None:
    script, outcome = resume_with_hidden_value(tmp_path, seed)
    context = f"{describe(script, [outcome])}\nhidden: {script.hidden}"
    assert outcome.code in (EXIT_OK, EXIT_REFUSED), context
    assert not has_missed_a_difference(script, outcome), context


def test_only_the_check_notices_a_hidden_value(tmp_path: Path) -> None:
    assert has_missed_a_difference(*resume_with_hidden_value(tmp_path, seed=1, is_checked=False))
