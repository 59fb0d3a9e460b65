"""The decisions at the start and the end of a run that are functions of values."""

import json
from functools import partial
from pathlib import Path

import pytest

from outlast.config.context.placement import Local, RayCluster, SharedDirectory, SharedStore, StandaloneLighthouse
from outlast.config.context.rank_plan import OutputLocation, RankPlan
from outlast.config.settings import CheckpointSettings, Settings, config_from_dict
from outlast.config.sources.precedence import Origin
from outlast.config.sources.script_options import ScriptOptions
from outlast.core.checkpoint.interim import EvaluationForecast
from outlast.core.checkpoint.schedule import CheckpointSchedule
from outlast.core.events import SILENCE_S
from outlast.core.events.rollback_log import Rollback
from outlast.core.lifecycle.ending import EndMarker, LastTraining
from outlast.core.store.store_ownership import is_abandoned
from outlast.launch.outputs.index import OutputIndex, OutputVersion
from outlast.utils.files.file_lock import file_lock
from outlast.utils.user_program import Program


@pytest.mark.parametrize(
    "placement", [None, Local(), SharedDirectory(), SharedStore("a", "b"), StandaloneLighthouse("u"), RayCluster(True)]
)
def test_a_plan_reaches_a_rank_unchanged(placement) -> None:
    config, outputs = Settings(checkpoint=CheckpointSettings(interval=7)), OutputLocation("s3://b/k", "/run", "/cwd")
    program = Program.from_dict({"script": ["train.py", "--name", "a b"]})
    plan = RankPlan(
        config, "life", placement, program, ScriptOptions(data_parallel=3), 1.5, True, outputs, {"groups": Origin.FLAG}
    )
    assert RankPlan.from_dict(json.loads(json.dumps(plan.to_dict())), partial(config_from_dict, Settings)) == plan


def test_a_new_leader_owes_the_checkpoint_that_the_last_one_has_missed() -> None:
    schedule = CheckpointSchedule(10)
    assert not schedule.is_owed(20)
    assert schedule.taken_over(10).is_owed(23) and not schedule.taken_over(20).is_owed(23)


def test_failed_checkpoints_are_retried_ever_later_but_no_later_than_the_next_one() -> None:
    schedule, attempts = CheckpointSchedule(10).taken_over(0), []
    for step in range(1, 31):
        if schedule.is_owed(step):
            attempts.append(step)
            schedule = schedule.started(step).failed(step)
    assert attempts == [10, 11, 13, 17, 20, 30]


def test_an_announced_evaluation_counts_as_long_until_one_is_short() -> None:
    forecast = EvaluationForecast(limit_s=5)
    forecast.observe(1, 1.0)
    forecast.announce(2)
    assert forecast.is_long(2) and not forecast.is_long(3)
    forecast.observe(2, 2.0)
    forecast.announce(4)
    assert not forecast.is_long(4)


def test_a_long_step_is_expected_to_recur() -> None:
    forecast = EvaluationForecast(limit_s=5)
    for step in range(1, 21):
        forecast.observe(step, 60.0 if step % 10 == 0 else 1.0)
    assert [step for step in range(21, 40) if forecast.is_long(step)] == [30]


LAUNCH, END, COMMIT = ({"kind": kind, "t": 100.0} for kind in ("launch", "end", "commit"))


@pytest.mark.parametrize(
    ("logs", "now", "expected"),
    [
        ([[LAUNCH, END]], 101, True),
        ([[LAUNCH]], 101, False),
        ([[LAUNCH]], 101 + SILENCE_S, True),
        ([], 101, False),
        ([[LAUNCH, END], [COMMIT]], 10**6, False),
    ],
)
def test_a_store_is_abandoned_without_a_commit_and_a_live_launch(logs, now, expected) -> None:
    assert is_abandoned(logs, claimed_at=99, now=now) is expected


def test_a_rollback_discards_the_outputs_after_its_step_unless_they_were_written_since() -> None:
    rollback, index = Rollback("key", 8), OutputIndex()
    index.uploads |= {
        "early": [OutputVersion(1, 4)],
        "late": [OutputVersion(1, 8)],
        "rewritten": [OutputVersion(1, 8), OutputVersion(2, 8, ["key"])],
    }
    names = [*index.uploads, "unknown", "_finished/12"]
    assert [*index.discarded(names, [rollback], valid_steps=[8])] == ["late", "_finished/12"]
    assert [*index.discarded(names, [rollback], valid_steps=[12])] == ["late"], "an earlier release has finished since"


def test_an_output_is_missing_until_its_newest_version_is_uploaded_or_deleted() -> None:
    index = OutputIndex(awaited=dict.fromkeys(["never", "outdated", "uploaded", "deleted"], OutputVersion(5, 4)))
    index.uploads |= {"outdated": [OutputVersion(1)], "uploaded": [OutputVersion(6)]}
    index.deleted_at["deleted"] = 6
    assert index.missing([], before_step=8) == ["never", "outdated"]
    assert not index.missing([], before_step=4) and not index.missing([Rollback("key", 4)], before_step=8)


def test_the_wait_for_a_lock_has_a_limit(tmp_path: Path) -> None:
    with file_lock(tmp_path / "lock", 0) as first, file_lock(tmp_path / "lock", 0) as second:
        assert first and not second
    with file_lock(tmp_path / "lock", 0) as third:
        assert third


def last_training(marker, number=1, has_reported_end=False, may_exit_silently=True) -> LastTraining:
    return LastTraining(number, 20, marker, has_reported_end, may_exit_silently)


def test_a_script_that_exits_without_an_end_marker_or_a_report_is_unfinished() -> None:
    assert last_training(None).is_unfinished
    assert not last_training(None, has_reported_end=True).is_unfinished
    assert not last_training(None, may_exit_silently=False).is_unfinished


def test_the_end_marker_from_before_a_run_was_extended_does_not_finish_it() -> None:
    assert last_training(EndMarker(step=10, is_from_this_launch=False)).is_unfinished
    assert not last_training(EndMarker(step=20, is_from_this_launch=False)).is_unfinished
    assert not last_training(EndMarker(step=10, is_from_this_launch=True)).is_unfinished, "it has ended early"


def test_a_later_training_needs_its_own_end_marker() -> None:
    assert last_training(None, number=2, has_reported_end=True).is_unfinished
    assert not last_training(EndMarker(step=20, is_from_this_launch=True), number=2).is_unfinished
