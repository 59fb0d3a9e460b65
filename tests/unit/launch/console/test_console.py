"""The launcher's status line."""

import socket
from typing import Any

import pytest

from outlast.launch.console.screen import Progress


def rank_event(kind: str, t: float, group: int = 0, **fields: Any) -> dict[str, Any]:
    return {"v": 1, "t": t, "kind": kind, "group": group, "life": f"life{group}", "rank": 0, **fields}


@pytest.fixture
def progress() -> Progress:
    """Return the progress after two of three groups have committed 10 steps of 100 tokens, one per second."""
    result = Progress()
    result.add({"t": 0.0, "kind": "launch", "groups": 3})
    for group in range(2):
        result.add(rank_event("start", 0.0, group, steps=50, step=0))
    for step in range(1, 11):
        for group in range(2):
            result.add(rank_event("commit", float(step), group, step=step, loss=1.5, tokens=100))
    return result


def test_progress_counts_each_step_once(progress: Progress) -> None:
    assert progress.line(10.0) == "step 10/50  loss 1.5000  100 tokens/s  groups 2/3  ETA 0:40"
    assert progress.rates(19.0)[0] == pytest.approx(50.0), "a stall shows in the rate"


def test_the_eta_leaves_out_the_time_in_which_nothing_ran(progress: Progress) -> None:
    assert "ETA 0:40" in progress.line(600.0)
    progress.add(rank_event("commit", 601.0, step=11, loss=1.5, tokens=100))
    assert "ETA 0:39" in progress.line(601.0)


def test_a_paused_group_is_not_counted(progress: Progress) -> None:
    progress.add(rank_event("quorum", 11.0, step=11, members={"g0:life0": [10, ""]}))
    assert "groups 1/3" in progress.line(11.0)
    progress.add(rank_event("commit", 12.0, step=50, loss=1.5, tokens=100))
    assert "groups 2/3" in progress.line(12.0), "at the end, groups leave the quorum one by one"


def test_progress_of_a_user_program_shows_samples_once_they_are_known() -> None:
    progress = Progress()
    progress.add({"t": 0.0, "kind": "launch", "groups": 1})
    progress.add(rank_event("start", 0.0, steps=50, step=0, trainer="a script"))
    for step in range(1, 11):
        progress.add(rank_event("commit", step / 2, step=step, loss=1.5, tokens=100))
    assert progress.line(5.0) == "step 10/50  loss 1.5000  2.00 steps/s  groups 1/1  ETA 0:20"
    progress.add(rank_event("batch", 5.0, step=10, global_batch_size=8))
    assert progress.line(5.0) == "step 10/50  loss 1.5000  16.0 samples/s  groups 1/1  ETA 0:20"


def test_a_pool_shows_its_hosts_and_how_many_groups_it_could_use() -> None:
    progress, here = Progress(), socket.gethostname()
    progress.add({"t": 0.0, "kind": "launch", "groups": 1})
    progress.add(rank_event("start", 1.0, steps=50, step=0, host=here, units=4, shares=[4, 1]))
    progress.add(rank_event("quorum", 2.0, step=1, members={"g0:life0": [0, ""]}))
    assert progress.line(2.0) == "step 0/50  groups 1 of 4 possible"
    members = {"g0:life0": [0, ""], "g100:b": [0, ""]}
    progress.add(rank_event("quorum", 3.0, step=1, members=members))
    assert progress.line(3.0) == "step 0/50  groups 2 of 4 possible", "the other host's name is unknown"
    progress.add(rank_event("quorum", 4.0, step=1, members=members, hosts={"g0:life0": "a", "g100:b": "b"}))
    assert progress.line(4.0) == "step 0/50  groups 2 of 4 possible  on a, b"


def test_progress_tracks_incarnations(progress: Progress) -> None:
    assert (
        progress.committed == {"life0": 10, "life1": 10}
        and progress.reached["life0"] == 10
        and set(progress.holders) == {0, 1}
    )
    progress.add({"t": 11.0, "kind": "died", "group": 1, "pid": 5, "code": -9, "reason": "killed by SIGKILL"})
    assert set(progress.incarnations) == set(progress.holders) == {0}
    assert "groups 1/3" in progress.line(11.0) and "last: g1 killed by SIGKILL" in progress.line(11.0)
    assert "last: " not in progress.line(100.0), "an incident is shown for a minute"
    progress.add(rank_event("start", 12.0, 1, steps=50, step=0))
    assert set(progress.incarnations) == {0, 1} and set(progress.holders) == {0}, (
        "a restarted group has no trained weights"
    )
    assert "groups 1/3" in progress.line(12.0), "it isn't training until it has healed"
    progress.add(rank_event("heal", 13.0, 1, step=10, seconds=0.5))
    assert set(progress.holders) == {0, 1}
    progress.add({"t": 14.0, "kind": "join", "groups": [3, 4]})
    assert "groups 2/5" in progress.line(14.0)


def test_only_a_group_that_is_behind_and_has_computed_nothing_is_in_its_first_microbatch(progress: Progress) -> None:
    for group, step in ((2, 0), (3, 0), (4, 10)):
        progress.add(rank_event("start", 11.0, group, steps=50, step=step))
    progress.add(rank_event("unit", 12.0, 3, step=1))
    assert [group for group in range(6) if progress.is_in_first_microbatch(f"life{group}")] == [2]


def test_a_group_that_is_left_behind_in_its_first_microbatch_is_named_once_and_not_counted() -> None:
    progress = Progress((warnings := list[str]()).append)
    progress.add({"t": 0.0, "kind": "launch", "groups": 2})
    for group in range(2):
        progress.add(rank_event("start", 0.0, group, steps=99, step=0))
    for step in range(1, 60):  # both have compiled for ten minutes
        progress.add(rank_event("commit", 600.0 + step, step=step, loss=1.5, tokens=100))
        assert len(warnings) == (step > 21) and "groups 1/2" in progress.line(600.0 + step)
    assert "g1 hasn't completed its first microbatch" in warnings[0]
    progress.add(rank_event("unit", 660.0, 1, step=60))
    assert "groups 2/2" in progress.line(660.0)


def test_multi_host_group_count_comes_from_the_quorum() -> None:
    progress = Progress()
    progress.add({"t": 0.0, "kind": "launch", "first": 100, "groups": 1})
    progress.add(rank_event("start", 1.0, 100, steps=50, step=0))
    assert progress.line(1.0) == "step 0/50  groups 1/1"
    progress.add(rank_event("quorum", 2.0, 100, step=1, members={"g0:a": [7, ""], "g100:life100": [0, ""]}))
    assert progress.line(2.0) == "step 0/50  groups 2", "the expected total is unknown"
    progress.add(rank_event("quorum", 3.0, 100, step=8, members={"g100:life100": [7, ""]}))
    assert progress.line(3.0) == "step 0/50  groups 1/1"


def test_resumed_run_starts_at_its_checkpoint_with_no_commits() -> None:
    progress = Progress()
    progress.add(rank_event("start", 0.0, steps=50, step=20))
    assert progress.step == 20 and progress.committed_step == 0 and set(progress.holders) == {0}
    progress.add(rank_event("commit", 1.0, step=21, loss=1.0, tokens=10))
    assert progress.committed_step == 21


def test_one_line_confirms_the_first_upload() -> None:
    lines = list[str]()
    progress = Progress(lines.append)
    for action, step in (("fetch", 1), ("store", 2), ("store", 3)):
        path = f"s3://bucket/mine/checkpoints/step-{step}"
        progress.add({"kind": "checkpoint", "t": step, "action": action, "step": step, "path": path})
    assert len(lines) == 1 and "of step 2, to s3://bucket/mine/" in lines[0]
