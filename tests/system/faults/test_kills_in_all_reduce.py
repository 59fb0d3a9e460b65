"""Groups that are killed in the middle of an overlapped all-reduce cost the survivors no work, and change no bit."""

import functools
import math
import os
from pathlib import Path

import pytest
from cases import in_full, in_release
from forked import EXACT, Forked, outlast
from paths import PROGRAMS_DIR
from runs import name_of, same_bits
from shared_session import shared_directory

from outlast.audit import Audit, audit
from outlast.core.events import from_ranges, read_events
from outlast.errors import EXIT_OK

SCRIPT = str(PROGRAMS_DIR / "dies_in_chunk.py")


def steps_with_pieces(events: list[dict]) -> set[int]:
    """Return the steps in which a group got a part of a share, which depends on the groups' measured speeds."""
    start = next(e for e in events if e["kind"] == "start")
    if not start.get("shares"):
        return set()
    size = start["units"] // math.prod(start["shares"])
    assigned = [(e["step"], from_ranges(e["units"])) for e in events if e["kind"] == "plan"]
    return {step for step, units in assigned if len(units) != size * len({unit // size for unit in units})}


def assert_work_is_kept(directory: Path, faults: str) -> None:
    assert all((directory / fault).exists() for fault in faults.split()), "each fault struck in an overlapped exchange"
    assert (directory / "reused").exists() or "chunk" not in faults, "a retry took chunks that were final"
    events = read_events(directory / "run")
    split_steps = steps_with_pieces(events)  # a retry drops pieces if whole shares are as fast
    events = [e for e in events if e.get("step") not in split_steps]
    computed = [(name_of(e), e["step"], e["unit"]) for e in events if e["kind"] == "unit"]
    assert len(computed) == len(set(computed))
    assert not [e for e in events if e["kind"] == "plan" and e["drop"]]


def launch(directory: Path, groups: int, ranks: int, layout: str, faults: str, shares: int) -> None:
    """Run the custom loop, with exact accumulation if `shares` is 0."""
    options = [f"--groups={groups}", f"--ranks-per-group={ranks}", f"--fault_tolerance.min_replica_size={groups}"]
    options += [f"--data-parallel={shares}"] if shares else EXACT
    env = {"MOMENTS": faults, "STRUCK": str(directory)}
    done = outlast("launch", SCRIPT, *options, "--run-dir=run", "--", *layout.split(), cwd=directory, **env)
    assert done.returncode == EXIT_OK, done.stdout + done.stderr
    assert "warning" not in done.stdout


@functools.cache
def alone(ranks: int, layout: str, shares: int) -> Audit:
    """Return the audit of one undisturbed group. With exact accumulation, it is a single process."""

    def train(directory: Path) -> None:
        if shares:
            launch(directory, 1, ranks, layout, "", shares)
        else:
            assert Forked([SCRIPT, "unsharded"], directory / "out", None, os.environ, directory).wait(120.0) == EXIT_OK

    return audit(read_events(shared_directory("one-group", (SCRIPT, ranks, layout, shares), train) / "run"))


@pytest.mark.parametrize(
    ("groups", "ranks", "layout", "faults", "shares"),
    [
        (3, 1, "unsharded", "2:3:chunk5 0:7:chunk20", 0),
        *in_full(
            (4, 1, "unsharded frees", "3:2:chunk3 1:6:chunk30", 0), (2, 2, "sharded", "1:3:chunk5 0:7:chunk12", 0)
        ),
        *in_release((2, 2, "sharded frees", "0:3:chunk5", 0)),
        (3, 1, "unsharded", "0:2:terms 1:5:reduce3", 7),
        (3, 1, "unsharded slow", "2:3:early 0:5:received", 1),
        *in_release((3, 1, "unsharded", "0:2:opened 1:3:scatter2 2:4:reduce5 0:5:gather9 1:6:closed", 3)),
        *in_full(
            (2, 2, "sharded", "1:2:terms 0:4:scatter5 1:6:gather3", 8),
            (2, 2, "unsharded", "0:2:terms 1:4:reduce2 0:6:closed", 8),
        ),
    ],
)
def test_a_custom_loop(tmp_path: Path, groups: int, ranks: int, layout: str, faults: str, shares: int) -> None:
    launch(tmp_path, groups, ranks, layout, faults, shares)
    same_bits(tmp_path / "run", alone(ranks, layout, shares))
    assert_work_is_kept(tmp_path, faults)
