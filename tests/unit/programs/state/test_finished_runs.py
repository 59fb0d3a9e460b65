"""Which later launches replace a finished run's results, or continue it past an early stop."""

import json
from pathlib import Path

import pytest

from outlast.config.context.launch_context import launch_context
from outlast.config.context.rank_plan import RankPlan
from outlast.config.settings import CheckpointSettings, Settings
from outlast.core.store.checkpoint_store import CheckpointStore
from outlast.core.store.client import read_retries
from outlast.errors import StorageError
from outlast.launch.outputs import finished
from outlast.launch.outputs.history import History
from outlast.launch.outputs.records import Leader, Sources, Start
from outlast.launch.store.outputs import OutputCopier
from outlast.programs.api.resume.reopen import is_repeated_launch
from outlast.programs.records.script_arguments import describe_arguments
from outlast.utils.user_program import Program
from tests.unit.launch.outputs.test_outputs import Host

LAST_STEP = 4


@pytest.fixture(autouse=True)
def _has_last_checkpoint(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(CheckpointStore, "valid_steps", lambda _: [LAST_STEP])


def finish(host: Host, sources: Sources, step: int = LAST_STEP) -> str:
    """End a launch that began at a step, and return its summary. It is late if the run has finished before."""
    copier = OutputCopier(host.journal, print)
    copier.has_waited = True
    host.journal.note(Start(2, step=step), sources)
    host.write("model", " ".join(sources.hashes.values()))
    is_done, summary = copier.finish(True, True, bool)
    assert is_done
    host.journal.rewrite([])
    return summary


@pytest.mark.parametrize("first", ["has finished here", "has finished elsewhere", "has only trained"])
def test_a_late_host_with_the_earlier_script_replaces_nothing(tmp_path: Path, first: str) -> None:
    a, b, c, d = (Host(tmp_path / name, tmp_path / "store") for name in "abcd")
    if first == "has only trained":
        (tmp_path / "store").mkdir()
        (tmp_path / "store/sources.json").write_text(json.dumps({"train.py": "v1"}))
    else:
        finish(b if first == "has finished here" else a, Sources({"train.py": "v1"}), step=0)
    finish(b, Sources({"train.py": "v2"}))
    assert "add a comment" in finish(c, Sources({"train.py": "v1"}))
    assert c.remote.read("model") == b"v2"
    finish(d, Sources({"train.py": "v3"}))
    assert d.remote.read("model") == b"v3"


@pytest.mark.parametrize("edited", ["train.py", "export.py"])
def test_an_edit_counts_although_it_matches_the_code_that_last_began_to_train(tmp_path: Path, edited: str) -> None:
    a, b = (Host(tmp_path / name, tmp_path / "store") for name in "ab")
    old = {"train.py": "v1", "export.py": "v1"}
    new = old | {edited: "v2"}
    (tmp_path / "store").mkdir()
    (tmp_path / "store/sources.json").write_text(json.dumps({"train.py": new["train.py"]}))
    finish(a, Sources(old), step=0)
    finish(b, Sources(new))
    assert b"v2" in b.remote.read("model")


def test_the_leaders_code_counts_if_another_group_was_restarted_after_an_edit() -> None:
    leader = Sources({"train.py": "v1"}, rank="g0.0")
    restarted = Sources({"train.py": "v2", "data.py": "v1"}, rank="g1.0")
    sources = History.of([leader, Leader("g0.0", True), Leader("g1.0", False), restarted]).sources
    assert sources and sources.hashes == {"train.py": "v1", "data.py": "v1"}


def test_a_command_continues_an_early_stop_only_once(tmp_path: Path) -> None:
    host = Host(tmp_path / "a", tmp_path / "store")

    def repeats(argument: str, allow_change: tuple[str, ...]) -> bool:
        config = Settings(checkpoint=CheckpointSettings(allow_change=allow_change))
        plan = RankPlan(config, program=Program("train.py", (argument,)), outputs=host.journal)
        return finished.repeats_stored_command(plan)

    assert repeats("--patience=1", ())
    commands = [("--patience=2", ("patience",)), ("--patience=2", ("steps",)), ("--patience=3", ("steps",))]
    for number, (argument, allow_change) in enumerate(commands):
        assert not repeats(argument, allow_change)
        host = Host(tmp_path / str(number), tmp_path / "store")
        copier = OutputCopier(host.journal, print)
        host.journal.note(Sources({"train.py": "v1"}, describe_arguments([argument]), allow_change))
        assert copier.finish(True, True, bool)[0]
        assert all(repeats(*command) for command in commands[: number + 1])
    assert repeats("--patience=3", ())


def test_a_store_that_fails_doesnt_make_a_launch_a_repetition(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    failures = [TimeoutError()] * 3

    def compare(plan: RankPlan) -> bool:
        if failures:
            raise failures.pop()
        return False

    monkeypatch.setattr(launch_context, "plan", RankPlan(outputs=Host(tmp_path / "a", tmp_path / "store").journal))
    monkeypatch.setattr(finished, "repeats_stored_command", compare)
    monkeypatch.setattr(read_retries, "RETRY_DELAYS_S", (0,))
    with pytest.raises(StorageError):
        is_repeated_launch(LAST_STEP, print)
    assert not is_repeated_launch(LAST_STEP, print)
