"""A synchronous run with `fault_tolerance.codec` has the same bits through faults, resumes and replays."""

from pathlib import Path

import pytest
from cases import in_release
from runs import SHORT, Launch, Process, Train

INT8 = {"fault_tolerance__codec": "int8"}
FLOAT = {"training__accumulation": "float", **SHORT}


def check_replay(run_dir: Path) -> None:
    replay = Process(run_dir.with_name("replay.out"), "replay", run_dir, "--verify")
    assert replay.end() == 0, replay.output()


@pytest.mark.parametrize(("codec", "ranks"), [("int8", 1), *in_release(("bf16", 1), ("int8", 2))])
def test_a_kill_changes_no_bit(tmp_path: Path, codec: str, ranks: int) -> None:
    settings = {"fault_tolerance__codec": codec, **SHORT}
    run = Launch(tmp_path / "run", groups=2, ranks=ranks, held=True, **settings)
    run.wait_ready(0, 1)
    run.wait_step(3)
    run.wait_back(1, run.kill(1))
    assert run.same_bits(**settings).final_digest != run.reference(**SHORT).final_digest, "the codec was applied"
    check_replay(tmp_path / "run")


def test_the_built_in_trainer_replays_its_codec_and_resumes_without_it_only_if_allowed(tmp_path: Path) -> None:
    assert Train(tmp_path / "run", **INT8, **FLOAT).end() == 0
    check_replay(tmp_path / "run")
    resumed = Train(tmp_path / "run", fault_tolerance__codec="fp32", **FLOAT)
    assert resumed.end() == 2
    assert "was trained with fault_tolerance.codec = 'int8'" in resumed.output()
    changes = {"fault_tolerance__codec": "fp32", "checkpoint__allow_change": "fault_tolerance.codec"}
    assert Train(tmp_path / "run", **changes, **FLOAT).end() == 0


@pytest.mark.parametrize(("codec", "message"), [("int8", "with exact accumulation"), ("int4", "semi_sync_method")])
def test_a_codec_that_would_be_ignored_is_rejected(tmp_path: Path, codec: str, message: str) -> None:
    assert message in Train(tmp_path / "run", fault_tolerance__codec=codec).refusal()
