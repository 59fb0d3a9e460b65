"""The two guarantees, checked for generated programs in this process.

Each program runs both with and without `accumulate_in_backward`: the reference takes one path, and the stopped and
resumed runs take the other. So identity also asserts that the two paths are bitwise equal in every step.
"""

import importlib
import os
import random
import signal
import tempfile
import zlib
from collections.abc import Callable, Iterable
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import ModuleType
from unittest import mock

from hypothesis import HealthCheck, Phase, given, reject, seed, settings

from outlast.config.context.launch_context import launch_context
from outlast.core.gradients.float.pieces import CannotSplitError
from outlast.core.gradients.float.share_accumulator import ShareAccumulator
from outlast.errors import EXIT_STOPPED
from parity.healing import InProcessHeal
from parity.programs import LOOPS, Program, programs
from parity.traces import FINAL, Checker, DivergedError, Recorder, assert_same, updates

MIN_DIFFERENCES = 9
"""Fields in which a program differs from all earlier ones. Hypothesis repeats itself with small changes."""


class StoppingRecorder(Recorder):
    """Sends this process SIGTERM in the program's `stop_step`."""

    def before_update(self, step: float, loss: float | None = None) -> float | None:
        if step == self.workload.program.stop_step:
            os.kill(os.getpid(), signal.SIGTERM)
        return super().before_update(step, loss)


def frontend_of(program: Program) -> ModuleType:
    """Import the module that has the program's `train` and `train_plain`."""
    return importlib.import_module(f"parity.frontend_{program.frontend}")


def record(program: Program, folder: Path, recorder: Recorder | None = None) -> Recorder:
    """Train a program under outlast, until it finishes or is stopped."""
    recorder = recorder or Recorder()
    try:
        with (
            mock.patch("outlast.core.lifecycle.ending.LAST_TRIES_S", ()),  # don't retry a checkpoint that fails
            mock.patch.object(launch_context, "shares", (program.shares, 1)),  # as on that many groups
        ):
            frontend_of(program).train(program, recorder, folder)
    except SystemExit as e:
        assert e.code == EXIT_STOPPED, f"outlast exited with code {e.code}: {e.__context__}"
    return recorder


def check_parity(program: Program, folder: Path) -> Recorder:
    """Assert that an uninterrupted run computes what the plain program computes, and return its record.

    Raises:
        DivergedError: the plain program diverges.
    """
    reference = Recorder()
    train_plain = partial(frontend_of(program).train_plain, program, Checker(reference), folder / "plain")
    try:
        record(program, folder / "reference", reference)
    except Exception:
        with suppress(AssertionError):  # the record is incomplete, but it shows whether the program diverges
            train_plain()
        raise
    train_plain()
    return reference


def check_identity(program: Program, folder: Path, reference: Recorder) -> None:
    """Assert that a stopped run, its resumption and a group that heals from it reproduce the reference bitwise."""
    other = replace(program, folds=not program.folds)

    def compare(what: str, found: Recorder, steps: Iterable[int]) -> None:
        for step in found.states:
            assert_same(found.trace(step), reference.trace(step), f"identity: {what}, before update {step}")
        assert [*found.states] == updates(program, steps), f"identity: {what} made the steps {[*found.states]}"

    with closing(InProcessHeal(program.heal_step)) as heal:
        with heal.donating():
            stopped = record(other, folder / "donor", StoppingRecorder())
        for phase in updates(program, [program.stop_step + 1]):  # a stop may make that step too, and discards it
            stopped.states.pop(phase, None)
        compare("the donor", stopped, range(1, program.stop_step + 1))
        resumed = record(other, folder / "donor")
        repeated = [1] * (program.frontend in LOOPS and 1 in resumed.states)  # a custom loop's check of its data
        compare("the resumed run", resumed, [*repeated, *range(program.stop_step + 1, FINAL + 1)])
        with heal.joining(program.replays):
            healed = record(other if program.choice("joiner") else program, folder / "joiner")
        compare("the healed group", healed, range(program.heal_step + 1, FINAL + 1))


def check_pieces(program: Program, folder: Path, reference: Recorder) -> None:
    """Assert that a run whose shares end at random microbatches, as if other groups had the rest, has the same bits."""
    rng, computing = random.Random(0), ShareAccumulator.computing

    def cutting(self: ShareAccumulator, *args, **kwargs):
        self.allows_pieces = True
        if not self.is_trial and rng.random() < 0.6:
            self.join()
        return computing(self, *args, **kwargs)

    try:
        with mock.patch.object(ShareAccumulator, "computing", cutting):
            found = record(program, folder / "pieces")
    except CannotSplitError as e:
        assert program.has_whole_shares, f"identity: its shares can't be split, because {e}"
        return
    assert [*found.states] == [*reference.states]
    for step in found.states:
        assert_same(found.trace(step), reference.trace(step), f"identity: the run in pieces, before update {step}")


def check(program: Program) -> None:
    """Assert parity and identity."""
    program = replace(program, folds=program.choice("reference"))
    with tempfile.TemporaryDirectory(prefix="outlast-parity-") as folder:
        reference = check_parity(program, Path(folder))
        check_identity(program, Path(folder), reference)
        if 0 < program.shares < program.microbatches:
            check_pieces(program, Path(folder), reference)


def check_as_large(program: Program) -> None:
    """Assert parity and identity as for a large model, whose microbatches are recomputed when a range changes."""
    with mock.patch("outlast.programs.api.state.gradients.RETAINED_BYTES", 0):
        check(program)


def in_mode(test: Callable[[Program], None], mode: str) -> Callable[[Program], None]:
    """Return a test that runs its program with `exact` or `float` accumulation."""
    return test if mode == "exact" else lambda program: test(program.with_shares())


def for_programs(
    test: Callable[[Program], None],
    count: int,
    name: str,
    frontend: str,
    optimizer: str | None = None,
    shrinks: bool = True,
) -> None:
    """Run a test on `count` distinct programs, which follow from `name`, and shrink the first that fails."""
    passed, has_failed = list[Program](), False
    phases = [Phase.generate, *[Phase.shrink] * shrinks]

    @seed(zlib.crc32(name.encode()))
    @settings(
        max_examples=6 * count + 10,
        phases=phases,
        database=None,
        derandomize=False,
        deadline=None,
        report_multiple_bugs=False,
        suppress_health_check=list(HealthCheck),
    )
    @given(programs(frontend, optimizer))
    def search(program: Program) -> None:
        nonlocal has_failed
        is_new = all(len(program.differences(other)) >= MIN_DIFFERENCES for other in [Program(), *passed])
        if not has_failed and (len(passed) == count or not is_new):
            return
        try:
            test(program)
        except DivergedError:
            reject()
        except Exception:
            has_failed = True
            raise
        passed.append(program)

    search()
    assert len(passed) == count, f"only {len(passed)} of {count} programs were distinct and finite"
