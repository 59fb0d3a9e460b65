"""Groups that are killed in the middle of an overlapped all-reduce cost the survivors no work, and change no bit."""

from pathlib import Path

import pytest
from cases import in_full
from runs import UNITS, TrainerLaunch, float_reference, reference, same_bits

from outlast.audit import audit, compare
from outlast.core.events import read_events
from outlast.errors import EXIT_OK
from tests.system.faults.test_kills_in_all_reduce import alone, assert_work_is_kept, launch


@pytest.mark.parametrize(("ranks", "layout"), [(1, "unsharded"), *in_full((2, "unsharded"), (2, "sharded"))])
def test_a_group_that_misses_a_commit_replays_its_update(tmp_path: Path, ranks: int, layout: str) -> None:
    launch(tmp_path, 2, ranks, layout, "1:4:fails", 4 * ranks)
    same_bits(tmp_path / "run", alone(ranks, layout, 4 * ranks))
    (heal,) = (e for e in read_events(tmp_path / "run") if e["kind"] == "heal")
    assert (heal["group"], heal["step"], heal["replayed"]) == (1, 4, 1)


def test_terms_that_are_added_out_of_order_are_caught(tmp_path: Path) -> None:
    launch(tmp_path, 3, 1, "unsharded reversed", "", 7)
    assert not compare(audit(read_events(tmp_path / "run")), alone(1, "unsharded", 7)).same


@pytest.mark.parametrize(("groups", "ranks"), [(3, 1), *in_full((2, 2))])
@pytest.mark.parametrize(
    ("mode", "faults"),
    [("exact", "1:3:chunk4 0:7:chunk15"), *in_full(("float", "1:3:scatter4 0:5:gather15 1:7:closed"))],
)
def test_the_trainer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, groups: int, ranks: int, mode: str, faults: str
) -> None:
    settings = {"job__trainer": "dies_in_chunk:DiesInChunk", "training__steps": 12}  # a step has hundreds of chunks
    settings["training__global_batch_size"] = UNITS * (ranks if mode == "float" else 1)  # the groups must divide it
    monkeypatch.setenv("STRUCK", str(tmp_path))
    expected = reference(ranks, **settings) if mode == "exact" else float_reference(groups, ranks, **settings)
    settings["training__accumulation"] = mode
    monkeypatch.setenv("MOMENTS", faults)
    run = TrainerLaunch(tmp_path / "run", groups, ranks=ranks, fault_tolerance__min_replica_size=groups, **settings)
    assert run.end() == EXIT_OK, run.output()
    same_bits(tmp_path / "run", expected)
    assert_work_is_kept(tmp_path, faults)
