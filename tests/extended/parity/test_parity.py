"""Generated programs compute what they compute without outlast, and a resume or a heal changes no bit."""

import os
import re
import subprocess
import sys

import pytest
from cases import by_check
from parity.checks import check, check_as_large, for_programs, in_mode
from parity.plants import PLANTS
from parity.programs import FRONTENDS, Program
from parity.real_heals import check_with_a_kill
from paths import ROOT

from tests.system.parity.test_parity import MODES
from tests.system.parity.test_parity import cheap_garbage_collection as cheap_garbage_collection

FULL_BATCHES = {"run": 12, "epochs": 8, "transformers": 8, "lightning": 8, "trainer": 8}
"""The number of batches of each front end with `--full`."""
PROGRAMS_PER_BATCH = by_check(5, full=50)
REAL_HEALS = {"run": 15, "epochs": 10, "transformers": 10, "lightning": 10, "trainer": 10}
"""The number of programs of each front end that run on real groups with `--full`."""

pytestmark = pytest.mark.filterwarnings("ignore")  # of the frameworks, about such small programs


def test_the_position_of_a_stream_is_not_restored_as_an_attribute() -> None:
    check(Program("transformers", stream="stateful", heal_step=3, stop_step=4))


def test_one_process_rounds_like_groups_after_a_step_becomes_sequential() -> None:
    sizes = {"microbatches": 2, "batch_size": 1, "change_step": 4, "heal_step": 1, "stop_step": 2}
    check(Program("lightning", dtype="float64", norm="late", scales=[1.0], targets=[4], replays=False, **sizes))


@pytest.mark.parametrize(
    ("frontend", "batch"),
    by_check([("run", 0)], full=[(f, i) for f, count in FULL_BATCHES.items() for i in range(count)]),
)
@pytest.mark.parametrize("mode", by_check(["exact"], full=MODES))
def test_many_programs(frontend: str, batch: int, mode: str) -> None:
    test = in_mode(check_as_large if batch % 2 else check, mode)
    for_programs(test, PROGRAMS_PER_BATCH, f"{frontend} {batch}", frontend)


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("name", by_check(["run"], full=FRONTENDS))
@pytest.mark.parametrize("mode", by_check(["exact"], full=MODES))
def test_real_groups_that_are_killed(name: str, mode: str) -> None:
    count = by_check(2, full=REAL_HEALS[name])
    for_programs(in_mode(check_with_a_kill, mode), count, f"real heals {name}", name, shrinks=False)


@pytest.mark.parametrize("plant", by_check(["contiguous gradients"], full=PLANTS))
def test_a_few_dozen_programs_catch_a_planted_fault(plant: str) -> None:
    options = [
        "-p",
        "parity.plants",
        "-p",
        "no:cacheprovider",
        f"--maxfail={by_check(1, full=3)}",
        "-k",
        f"(test_custom_loops or test_trainers) and {PLANTS[plant].mode}",
        "--tb=line",
        "--show-capture=no",
    ]
    command = [sys.executable, "-m", "pytest", "--release", ROOT / "tests/system/parity/test_parity.py", *options]
    done = subprocess.run(
        command, env=os.environ | {"PARITY_PLANT": plant}, capture_output=True, text=True, timeout=550
    )
    assert done.returncode == pytest.ExitCode.TESTS_FAILED, done.stdout + done.stderr
    assert re.search(f"AssertionError: {PLANTS[plant].symptom}", done.stdout), done.stdout


def test_lightning_splits_a_share_while_it_watches_a_teacher() -> None:
    """outlast's own look at `p.grad` between the batches isn't a use by the program."""
    check(Program("lightning", average="teacher", microbatches=3, shares=1))
