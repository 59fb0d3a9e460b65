"""Semi-synchronous training with real processes: the guarantees hold wherever in an exchange a group dies."""

import contextlib
import os
import signal
from pathlib import Path
from typing import Any

from runs import TrainerLaunch, eventually

from tests.system.faults.test_semisync import SEMI_SYNC, assert_finished


def test_an_exchange_that_fails_on_only_one_rank_is_retried(tmp_path: Path) -> None:
    (tmp_path / "run.dies").write_text("1 1 fails")
    settings = {"job__trainer": "dies_at:DiesAt", "training__steps": 12, "training__global_batch_size": 4}
    settings["fault_tolerance__min_replica_size"] = 2  # so that g0 doesn't make the round with the fault alone
    run = TrainerLaunch(tmp_path / "run", 2, ranks=2, **SEMI_SYNC | settings | {"fault_tolerance__sync_steps": 3})
    assert_finished(run, 12, 4)
    assert any("injected failure" in e["cause"] for e in run.events("retry"))


def stop_in_a_round(run: TrainerLaunch) -> None:
    """Stop all three groups once they are in the same round. A group between two rounds would leave immediately."""
    run.wait_step(6)

    def together() -> bool:
        now = run.step() + 1
        return {e["group"] for e in run.events("unit") if e["step"] == now} == {0, 1, 2}

    eventually(together, "all in one round")
    os.kill(run.pid, signal.SIGTERM)
    run.end_in_order(143)


def test_a_run_stopped_in_mid_round_resumes_on_another_number_of_groups(tmp_path: Path) -> None:
    """Groups that are stopped in mid-round first exchange every fragment, so no inner step is lost."""
    settings: dict[str, Any] = {**SEMI_SYNC, "model__n_layers": 2, "fault_tolerance__num_fragments": 2}
    run = TrainerLaunch(tmp_path / "run", 3, **{**settings, "training__min_unit_ms": 100})
    stop_in_a_round(run)
    assert run.events("checkpoint")[-1]["action"] == "save"
    rounds = {e["round"]: e for e in run.events("commit")}.values()
    sent = [sum(sum(e["weights"].values()) for e in rounds if e["fragment"] == fragment) for fragment in (0, 1)]
    assert sent == [sum(e["tokens"] for e in rounds)] * 2
    step, stopped = run.step(), run.events("exit")[-1]["t"]
    again = TrainerLaunch(tmp_path / "run", 2, **settings)
    assert_finished(again)
    assert min(e["step"] for e in again.events("start") if e["t"] > stopped) == step


def test_a_group_dies_while_stopped_groups_drain_their_fragments(tmp_path: Path) -> None:
    """The other groups still contribute all their inner steps."""
    (tmp_path / "run.dies").write_text("1 closing inside")
    settings: dict[str, Any] = {**SEMI_SYNC, "model__n_layers": 3, "fault_tolerance__num_fragments": 3}
    settings |= {"job__trainer": "dies_at:DiesAt"}
    run = TrainerLaunch(tmp_path / "run", 3, **{**settings, "training__min_unit_ms": 100})
    stop_in_a_round(run)
    assert not (tmp_path / "run.dies").exists(), "the fault was injected"
    rounds = {e["round"]: e for e in run.events("commit")}.values()
    for name in ("g0:", "g2:"):
        contributions = [
            (e["fragment"], tokens)
            for e in rounds
            for member, tokens in e["weights"].items()
            if member.startswith(name)
        ]
        sent = [sum(tokens for fragment, tokens in contributions if fragment == wanted) for wanted in range(3)]
        assert sent[0] > 0 and len(set(sent)) == 1, f"{name} {sent}: every fragment received all of its steps"
    assert_finished(TrainerLaunch(tmp_path / "run", 2, **settings))


def test_a_group_that_was_paused_until_the_others_finished_exits_too(tmp_path: Path) -> None:
    """Its uncommitted inner steps are no longer needed."""
    timeouts: dict[str, Any] = {
        "fault_tolerance__detection": "lan",
        "fault_tolerance__process_group_timeout_ms": 1000,
        "fault_tolerance__join_timeout_ms": 1000,
        "training__min_unit_ms": 20,
    }
    run = TrainerLaunch(tmp_path / "run", 2, held=True, **SEMI_SYNC | timeouts)
    run.wait_ready(0, 1)
    run.wait_step(SEMI_SYNC["fault_tolerance__sync_steps"])
    run.wait_commits(0)  # it has the state
    paused = run.kill(1, signal.SIGSTOP)
    run.release()
    eventually(lambda: run.events("exit"), "g0 has finished")
    with contextlib.suppress(ProcessLookupError):  # the launcher may have resumed it, and it has exited
        os.kill(paused, signal.SIGCONT)
    assert_finished(run)
    assert [e["code"] for e in run.events("died")] == [0, 0]
