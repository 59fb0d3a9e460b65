"""Groups that are killed in the middle of an overlapped all-reduce cost the survivors no work, and change no bit."""

import functools
import os
from pathlib import Path

import pytest
from forked import Forked, outlast
from paths import SUPPORT
from runs import UNITS, Launch, float_reference, name_of, reference, same_bits, scratch

from outlast.audit import Audit, audit, compare
from outlast.errors import EXIT_OK
from outlast.events import read_events

SCRIPT = str(SUPPORT / "dies_in_chunk.py")
PYTHONPATH = os.pathsep.join([str(SUPPORT), str(SUPPORT.parent), *filter(None, [os.environ.get("PYTHONPATH")])])
full = pytest.mark.full


def assert_work_is_kept(directory: Path, faults: str) -> None:
    assert all((directory / fault).exists() for fault in faults.split()), "each fault struck in an overlapped exchange"
    assert (directory / "reused").exists() or "chunk" not in faults, "a retry took chunks that were final"
    events = read_events(directory / "run")
    computed = [(name_of(e), e["step"], e["unit"]) for e in events if e["kind"] == "unit"]
    assert len(computed) == len(set(computed))
    assert not [e for e in events if e["kind"] == "plan" and e["drop"]]


def launch(directory: Path, groups: int, ranks: int, layout: str, faults: str, shares: int) -> None:
    """Run the custom loop, with exact accumulation if `shares` is 0."""
    options = [f"--groups={groups}", f"--ranks-per-group={ranks}", f"--fault_tolerance.min_replica_size={groups}"]
    options += [f"--data-parallel={shares}"] * bool(shares)
    env = {"MOMENTS": faults, "STRUCK": str(directory), "PYTHONPATH": PYTHONPATH}
    done = outlast("launch", SCRIPT, *options, "--run-dir=run", "--", *layout.split(), cwd=directory, **env)
    assert done.returncode == EXIT_OK, done.stdout + done.stderr
    assert "warning" not in done.stdout


@functools.cache
def alone(ranks: int, layout: str, shares: int) -> Audit:
    """Return the audit of one undisturbed group. With exact accumulation, it is a single process."""
    (directory := scratch() / f"alone-{ranks}-{layout}-{shares}").mkdir()
    if shares:
        launch(directory, 1, ranks, layout, "", shares)
    else:
        env = os.environ | {"PYTHONPATH": PYTHONPATH}
        assert Forked([SCRIPT, "unsharded"], directory / "out", None, env, directory).wait(120.0) == EXIT_OK
    return audit(read_events(directory / "run"))


@pytest.mark.parametrize(
    ("groups", "ranks", "layout", "faults", "shares"),
    [
        (3, 1, "unsharded", "2:3:chunk5 0:7:chunk20", 0),
        pytest.param(4, 1, "unsharded frees", "3:2:chunk3 1:6:chunk30", 0, marks=full),
        pytest.param(2, 2, "sharded", "1:3:chunk5 0:7:chunk12", 0, marks=full),
        pytest.param(2, 2, "sharded frees", "0:3:chunk5", 0, marks=full),
        (3, 1, "unsharded", "0:2:terms 1:5:reduce3", 7),
        pytest.param(3, 1, "unsharded", "0:2:opened 1:3:scatter2 2:4:reduce5 0:5:gather9 1:6:closed", 3, marks=full),
        pytest.param(2, 2, "sharded", "1:2:terms 0:4:scatter5 1:6:gather3", 8, marks=full),
        pytest.param(2, 2, "unsharded", "0:2:terms 1:4:reduce2 0:6:closed", 8, marks=full),
    ],
)
def test_a_custom_loop(tmp_path: Path, groups: int, ranks: int, layout: str, faults: str, shares: int) -> None:
    launch(tmp_path, groups, ranks, layout, faults, shares)
    same_bits(tmp_path / "run", alone(ranks, layout, shares))
    assert_work_is_kept(tmp_path, faults)


@full
@pytest.mark.parametrize(("ranks", "layout"), [(1, "unsharded"), (2, "unsharded"), (2, "sharded")])
def test_a_group_that_misses_a_commit_replays_its_update(tmp_path: Path, ranks: int, layout: str) -> None:
    launch(tmp_path, 2, ranks, layout, "1:4:fails", 4 * ranks)
    same_bits(tmp_path / "run", alone(ranks, layout, 4 * ranks))
    (heal,) = (e for e in read_events(tmp_path / "run") if e["kind"] == "heal")
    assert (heal["group"], heal["step"], heal["replayed"]) == (1, 4, 1)


@full
def test_terms_that_are_added_out_of_order_are_caught(tmp_path: Path) -> None:
    launch(tmp_path, 3, 1, "unsharded reversed", "", 7)
    assert not compare(audit(read_events(tmp_path / "run")), alone(1, "unsharded", 7)).same


@full
@pytest.mark.parametrize(("groups", "ranks"), [(3, 1), (2, 2)])
@pytest.mark.parametrize(
    ("mode", "faults"), [("exact", "1:3:chunk4 0:7:chunk15"), ("float", "1:3:scatter4 0:5:gather15 1:7:closed")]
)
def test_the_trainer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, groups: int, ranks: int, mode: str, faults: str
) -> None:
    settings = {"job__trainer": "dies_in_chunk:DiesInChunk", "training__steps": 12}  # a step has hundreds of chunks
    settings["training__global_batch_size"] = UNITS * (ranks if mode == "float" else 1)  # the groups must divide it
    monkeypatch.setenv("STRUCK", str(tmp_path))
    monkeypatch.setenv("PYTHONPATH", PYTHONPATH)
    expected = reference(ranks, **settings) if mode == "exact" else float_reference(groups, ranks, **settings)
    settings["training__accumulation"] = mode
    monkeypatch.setenv("MOMENTS", faults)
    run = Launch(tmp_path / "run", groups, ranks=ranks, fault_tolerance__min_replica_size=groups, **settings)
    assert run.end() == EXIT_OK, run.output()
    same_bits(tmp_path / "run", expected)
    assert_work_is_kept(tmp_path, faults)
