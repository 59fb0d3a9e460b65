"""Semi-synchronous training with real processes: the guarantees hold wherever in an exchange a group dies."""

import contextlib
import itertools
import os
import signal
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import dies_at
import pytest
from cases import in_full
from runs import TrainerLaunch

from outlast.audit import audit
from outlast.core.events import from_ranges
from outlast.core.run_dir import checkpoint_files

STEPS = 36
BATCH = 12
SEMI_SYNC: dict[str, Any] = {
    "fault_tolerance__detection": 4.0,  # a busy machine may stall a group for seconds
    "fault_tolerance__semi_sync_method": "diloco",
    "fault_tolerance__sync_steps": 12,
    "training__steps": STEPS,
    "training__global_batch_size": BATCH,
    "training__min_unit_ms": 10,
    "checkpoint__interval": 24,
}


def assert_finished(run: TrainerLaunch, steps: int = STEPS, batch: int = BATCH) -> dict[int, dict[str, Any]]:
    """Wait for the run to finish, assert that it violated no guarantee, and return its commits by round."""
    output = run.end_in_order()
    assert "Traceback" not in output, output
    report = audit(run.events())
    assert report.broken == () and report.finished
    commits = {e["lineage"]: e for e in run.events("commit")}
    digest = [e["sha256"] for e in run.events("digest") if e["step"] == steps][-1]
    done = checkpoint_files.done_marker(run.run_dir)
    assert done and (done["step"], done["digest"]) == (steps, digest)
    rounds: dict[int, dict[str, Any]] = {}
    at = max(commits, key=lambda lineage: commits[lineage]["round"])
    # follow the lineage, since on a busy machine a group may have committed a round that was abandoned
    while at in commits:
        rounds[commits[at]["round"]] = commits[at]
        at = commits[at]["previous"]
    assert sorted(rounds) == list(range(1, len(rounds) + 1))
    work = [u for e in rounds.values() for u in from_ranges(e["work"])]
    assert sorted(work) == list(range(steps * batch)), "each microbatch counts once"
    return rounds


AXES: dict[str, Sequence[Any]] = {
    "point": dies_at.POINTS,
    "codec": ("fp32", "bf16", "int8", "int4", "e3m0"),
    "delay": (0, 2),
    "fragments": (1, 4),
    "ranks": (1, 2),
}


def pairwise() -> list[tuple[Any, ...]]:
    """Return a small set of combinations that covers every pair of values, chosen greedily."""

    def pairs(row: tuple[Any, ...]) -> set[tuple[int, Any, int, Any]]:
        return {(i, row[i], j, row[j]) for i, j in itertools.combinations(range(len(row)), 2)}

    rows = list(itertools.product(*AXES.values()))
    left, out = set().union(*map(pairs, rows)), list[tuple[Any, ...]]()
    while left:
        out.append(max(rows, key=lambda row: len(pairs(row) & left)))
        left -= pairs(out[-1])
    return out


GRID = [(*row, at) for row in pairwise() for at in (0, 1, 2)]
"""Each combination with a death in the first round, a middle one and a late one."""
SAMPLE = [
    ("before", "fp32", 0, 1, 1, 1),
    ("inside", "int4", 2, 4, 1, 1),
    *in_full(("inside", "fp32", 0, 1, 1, 2), ("after", "e3m0", 2, 1, 2, 1)),
]
SPARSE = [("inside", "sparseloco", 0, 1, 1, 1), ("after", "sparseloco", 2, 4, 2, 1)]


@pytest.mark.parametrize(
    ("point", "codec", "delay", "fragments", "ranks", "at"),
    [*SAMPLE, *in_full(*(row for row in GRID + SPARSE if row not in SAMPLE))],
)
def test_a_group_dies_in_an_exchange(
    tmp_path: Path, point: str, codec: str, delay: int, fragments: int, ranks: int, at: int
) -> None:
    """The run finishes. Only the victim's inner steps since the last commit are lost and redone."""
    groups = 3 if ranks == 1 else 2
    batch = 6 if ranks == 1 else 4  # two microbatches per group and step, or one with two ranks
    steps = 12 if fragments > 1 else 6  # per round
    victim, round_no = 1, (0, 1, 3)[at] * fragments
    (tmp_path / "run.dies").write_text(f"{victim} {round_no} {point}")
    settings: dict[str, Any] = {
        **SEMI_SYNC,
        "job__trainer": "dies_at:DiesAt",
        "model__n_layers": fragments,
        "training__steps": 4 * steps,
        "training__global_batch_size": batch,
        "training__min_unit_ms": 20,
        "fault_tolerance__sync_steps": steps,
        "fault_tolerance__semi_sync_method" if codec == "sparseloco" else "fault_tolerance__codec": codec,
        "fault_tolerance__num_fragments": fragments,
        "fault_tolerance__fragment_sync_delay": delay,
        "fault_tolerance__fragment_update_alpha": 0.5 if delay else 0,
    }
    run = TrainerLaunch(tmp_path / "run", groups, ranks=ranks, **settings)
    rounds = assert_finished(run, 4 * steps, batch)
    died = [e for e in run.events("died") if e["code"] == -signal.SIGKILL]
    assert [e["group"] for e in died] == [victim]
    if point in ("before", "inside"):
        lost = rounds[round_no + 1]
        lease = steps // fragments * (batch // groups)
        done = sorted(len(from_ranges(units)) for units in lost["by"].values())
        assert [n for n in done if n] == [lease] * (groups - 1), (
            "the others finished the round without the victim's steps"
        )


def test_the_grid_has_every_pair() -> None:
    assert 20 <= len(pairwise()) <= 24


@pytest.mark.timing
def test_a_paused_group_rejoins_and_a_slow_one_takes_fewer_steps(tmp_path: Path) -> None:
    settings = {**SEMI_SYNC, "fault_tolerance__sync_seconds": 0.4, "training__min_unit_ms": 20}
    settings |= {"fault_tolerance__process_group_timeout_ms": 2000, "fault_tolerance__detection": "lan"}
    run = TrainerLaunch(tmp_path / "run", 3, **settings)
    run.wait_step(4)
    paused = run.kill(1, signal.SIGSTOP)
    before = run.step()
    run.wait_step(before + 4)
    with contextlib.suppress(ProcessLookupError):  # the launcher may have resumed it, and it has exited
        os.kill(paused, signal.SIGCONT)
    rounds = assert_finished(run)
    assert len({len(e["by"]) for e in rounds.values()}) > 1
    assert any(e["work"] and len(set(e["weights"].values())) > 1 for e in rounds.values())
