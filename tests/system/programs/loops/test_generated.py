"""Generated scripts with their own loops end with the plain script's bits, wherever they are interrupted."""

from pathlib import Path

import pytest
from cases import by_check
from own_loops.forks import KILLED, Outcome, Script
from own_loops.generator import generate

from outlast.audit import audit
from outlast.core.events import read_events
from outlast.errors import EXIT_OK, EXIT_STOPPED

MAX_PROCESSES = 60


def run_to_end(script: Script, code: int, **options: int | bool) -> list[Outcome]:
    """Repeat a process that exits with a code until the run is finished, and check its result and its audit."""
    outcomes = [script.run(**options)]  # pyright: ignore[reportArgumentType]
    while outcomes[-1].code == code and len(outcomes) < MAX_PROCESSES:
        outcomes.append(script.run(**options))  # pyright: ignore[reportArgumentType]
    context = f"{script.file.read_text()}\n{outcomes[-1].output}"
    assert (outcomes[-1].code, outcomes[-1].result) == (EXIT_OK, script.expected), context
    assert not [each.output for each in outcomes if "warning" in each.output.replace("UserWarning", "")], context
    report = audit(read_events(script.run_dir))
    assert report.finished and not report.broken, report.broken
    return outcomes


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
