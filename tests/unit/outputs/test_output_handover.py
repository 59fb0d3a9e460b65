"""A leader's files reach the next leader through the store, and the run knows which ones haven't."""

from pathlib import Path
from typing import Any

import pytest

from outlast.config.context.launch_context import launch_context
from outlast.config.context.rank_plan import RankPlan
from outlast.events import rollback_log
from outlast.launch.store.outputs import OutputCopier
from outlast.outputs import hooks, journal
from outlast.outputs.records import Checkpoint, Write
from tests.unit.outputs.test_outputs import Host


@pytest.fixture
def hosts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[Host]:
    """Return a leader's host and a follower's. This process is a rank of the first."""
    hosts = [Host(tmp_path / name, tmp_path / "store", is_leader=name == "a") for name in "ab"]
    monkeypatch.setattr(launch_context, "plan", RankPlan(outputs=hosts[0].journal))
    monkeypatch.setattr(journal, "_noted", {})
    return hosts


def save(host: Host, name: str, text: str) -> Path:
    (path := host.cwd / name).parent.mkdir(exist_ok=True)
    journal.note(Write(str(path), "model", replaces=True))
    path.write_text(text)
    return path


def test_a_model_is_unstored_from_each_save_until_its_upload(hosts: list[Host], monkeypatch: Any) -> None:
    leader = hosts[0]
    leader.write("notes.txt", "x")
    for text in ("first", "second"):
        assert not hooks.unstored_models()
        save(leader, "best.pt", text)
        assert hooks.unstored_models() == ["best.pt"]
        leader.copy()
    assert not hooks.unstored_models()
    monkeypatch.delattr(journal.Journal, "read")
    assert not hooks.unstored_models()


@pytest.mark.parametrize(
    ("kinds", "counts"),
    [(["resumable"], False), (["best"], False), (["best", "irreplaceable"], True), (["only weights"], True)],
)
def test_a_trainers_checkpoint_counts_only_if_it_cant_be_rebuilt(hosts: list[Host], kinds: Any, counts: bool) -> None:
    directory = save(hosts[0], "checkpoint-2/model", "x").parent
    hosts[0].journal.note(*(Checkpoint(str(directory), kind) for kind in kinds))
    assert bool(hooks.unstored_models()) == counts


def test_a_checkpoint_is_complete_once_the_earlier_models_are_stored(hosts: list[Host], monkeypatch: Any) -> None:
    leader = hosts[0]
    monkeypatch.setattr(hooks, "request_copy", lambda *_: False)
    never_stored = save(leader, "best-1.pt", "x")
    hooks.on_capture(2)
    never_stored.unlink()
    save(leader, "best-3.pt", "x")
    hooks.on_capture(4)
    with hooks.checkpoint_upload(is_urgent=False):
        assert [*map(hooks.is_complete_checkpoint, (0, 2, 4))] == [True, False, False]
    leader.copy()
    assert [*map(hooks.is_complete_checkpoint, (0, 2, 4))] == [True, False, True]


def test_a_leader_that_leaves_stores_everything_or_says_so(hosts: list[Host]) -> None:
    leader = hosts[0]
    assert not hooks.store_for_next_leader(0.0)
    OutputCopier(leader.journal, print).is_paused = True
    save(leader, "best.pt", "x")
    with leader.write("train.log", "1\n", "log").open("a") as log:
        log.write("2\n")
        assert hooks.store_for_next_leader(60.0)
    assert leader.remote.read("train.log") == b"1\n2\n" and not hooks.unstored_models()


@pytest.mark.parametrize(("cause", "stays"), [(rollback_log.LOST_LEADER, True), ("a divergence", False)])
def test_only_a_rollback_of_wrong_steps_withdraws_their_files(hosts: list[Host], cause: str, stays: bool) -> None:
    save(hosts[0], "best.pt", "x")
    hosts[0].copy()
    rollback_log.append(hosts[1].journal.run_dir, rollback_log.Rollback(rollback_log.rollback_key(cause, 0), 0))
    assert ("best.pt" in hosts[1].copy()) == stays
