"""Groups that are killed in the middle of an overlapped all-reduce cost the survivors no work, and change no bit."""

import os
from pathlib import Path

import pytest
from forked import Forked, outlast
from paths import SUPPORT
from runs import Launch, name_of, reference, same_bits

from outlast.audit import audit
from outlast.errors import EXIT_OK
from outlast.events import read_events

SCRIPT = str(SUPPORT / "dies_in_chunk.py")
full = pytest.mark.full


def assert_work_is_kept(directory: Path, faults: str) -> None:
    assert all((directory / fault).exists() for fault in faults.split()), "each fault struck in an overlapped exchange"
    assert (directory / "reused").exists(), "a retry took chunks that were final"
    events = read_events(directory / "run")
    computed = [(name_of(e), e["step"], e["unit"]) for e in events if e["kind"] == "unit"]
    assert len(computed) == len(set(computed))
    assert not [e for e in events if e["kind"] == "plan" and e["drop"]]


@pytest.mark.parametrize(
    ("groups", "ranks", "layout", "faults"),
    [
        (3, 1, "unsharded", "2:3:chunk5 0:7:chunk20"),
        pytest.param(4, 1, "unsharded frees", "3:2:chunk3 1:6:chunk30", marks=full),
        pytest.param(2, 2, "sharded", "1:3:chunk5 0:7:chunk12", marks=full),
        pytest.param(2, 2, "sharded frees", "0:3:chunk5", marks=full),
    ],
)
def test_a_custom_loop(tmp_path: Path, groups: int, ranks: int, layout: str, faults: str) -> None:
    (alone := tmp_path / "alone").mkdir()
    assert Forked([SCRIPT, "unsharded"], alone / "out", None, os.environ, alone).wait(120.0) == EXIT_OK
    options = [f"--groups={groups}", f"--ranks-per-group={ranks}", f"--fault_tolerance.min_replica_size={groups}"]
    env = {"MOMENTS": faults, "STRUCK": str(tmp_path)}
    done = outlast("launch", SCRIPT, *options, "--run-dir=run", "--", *layout.split(), cwd=tmp_path, **env)
    assert done.returncode == EXIT_OK, done.stdout + done.stderr
    assert "warning" not in done.stdout
    same_bits(tmp_path / "run", audit(read_events(alone / "run")))
    assert_work_is_kept(tmp_path, faults)


@full
@pytest.mark.parametrize(("groups", "ranks"), [(3, 1), (2, 2)])
def test_the_trainer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, groups: int, ranks: int) -> None:
    faults = "1:3:chunk4 0:7:chunk15"
    settings = {"job__trainer": "dies_in_chunk:DiesInChunk", "training__steps": 12}  # a step has hundreds of chunks
    monkeypatch.setenv("STRUCK", str(tmp_path))
    monkeypatch.setenv("PYTHONPATH", str(SUPPORT), prepend=os.pathsep)
    expected = reference(ranks, **settings)
    monkeypatch.setenv("MOMENTS", faults)
    run = Launch(tmp_path / "run", groups, ranks=ranks, fault_tolerance__min_replica_size=groups, **settings)
    assert run.end() == EXIT_OK, run.output()
    same_bits(tmp_path / "run", expected)
    assert_work_is_kept(tmp_path, faults)
