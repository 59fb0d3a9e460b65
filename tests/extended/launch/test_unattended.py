"""What an unattended launch leaves behind when it fails, and when it gives up."""

import json
import shutil
import time
from pathlib import Path

from endings import command, ended, start
from paths import PROGRAMS_DIR
from runs import Shell, eventually

from outlast.errors import EXIT_HALTED
from outlast.launch.replicas.restart_policy import MAX_RESTARTS
from outlast.tools.runs.report import EXIT_RUN_FAILED
from outlast.utils.processes.signals import AFTER_GRACE_S


def launch(host: Path, flags: str = "--data-parallel 1", has_store: bool = True, **env: object) -> Shell:
    host.mkdir(exist_ok=True)
    shutil.copy(PROGRAMS_DIR / "week_loop.py", host / "train.py")
    return start(host, flags, has_store, **env)


def cause(tmp_path: Path) -> str:
    return json.loads(ended(command(tmp_path / "laptop", "outlast status ../store --json"), EXIT_RUN_FAILED))["cause"]


def test_a_run_that_never_reaches_a_checkpoint_is_given_up_and_later_launches_try_once(tmp_path: Path) -> None:
    assert f" {MAX_RESTARTS - 1} restarts" in ended(launch(tmp_path / "a", KILL_AT="5,6", EVERY=100), 1)
    assert "before its first checkpoint: killed by SIGKILL" in cause(tmp_path)
    assert " 0 restarts" in ended(launch(tmp_path / "b", KILL_AT="5,6", EVERY=100), 1)
    ended(launch(tmp_path / "larger", EVERY=100))


def test_failures_between_which_the_run_checkpoints_are_not_limited(tmp_path: Path) -> None:
    steps = ",".join(str(20 * number + 3) for number in range(1, MAX_RESTARTS + 2))
    assert f"{MAX_RESTARTS + 1} restarts" in ended(launch(tmp_path / "a", KILL_AT=f"{steps},0"))


def test_a_launch_that_is_rejected_before_it_starts_a_group_says_why(tmp_path: Path) -> None:
    flags = f"--data-parallel 1 --with-others --alerts.to 'tee {tmp_path}/alert'"
    ended(launch(tmp_path / "a", flags, OUTLAST_TOKEN=""), 2)
    assert "OUTLAST_TOKEN is not set" in cause(tmp_path)
    assert "OUTLAST_TOKEN is not set" in (tmp_path / "alert").read_text()


def test_a_hung_rank_logs_its_stacks_and_its_run_directory_can_be_stopped_and_removed(tmp_path: Path) -> None:
    host = tmp_path / "a"
    flags = "--data-parallel 1 --fault_tolerance.microbatch_timeout_ms=3000"
    running = launch(host, flags, has_store=False, HANG_AT=3, SLOW_FROM=5)
    eventually(lambda: "trained step 5" in running.output(), "the restart")
    log = ended(command(host, "outlast logs run"))
    assert log.index("in wait_for_ever") < log.index("killed as hung")
    assert "is live" in ended(command(host, "outlast rm run --all --yes"), 2)
    ended(command(host, "outlast stop run"))
    ended(running, EXIT_HALTED)
    ended(command(host, "outlast status run"), EXIT_HALTED)
    ended(command(host, "outlast rm run --all --yes"))
    assert not [path for path in host.glob("run/**/*") if path.is_file()]


def test_a_stop_ends_all_hosts_of_a_pool_without_losing_a_step(tmp_path: Path) -> None:
    flags = "--data-parallel 2 --with-others --fault_tolerance.host 127.0.0.1"
    pool = [launch(tmp_path / name, flags, SLOW_FROM=1, OUTLAST_TOKEN="0123456789abcdef") for name in "ab"]
    eventually(lambda: all("trained step" in host.output() for host in pool), "both hosts train")
    ended(command(tmp_path / "laptop", "outlast stop ../store"))
    for host in pool:
        ended(host, EXIT_HALTED)
    status = json.loads(ended(command(tmp_path / "laptop", "outlast status ../store --json"), EXIT_HALTED))
    assert status["step"] == status["checkpoint_step"] > 0
    ended(command(tmp_path / "laptop", "outlast rm ../store --all --yes"))
    assert not [path for path in tmp_path.glob("store/**/*") if path.is_file()]


def test_a_stop_outlasts_the_grace_period_of_a_signal(tmp_path: Path) -> None:
    host = launch(tmp_path / "a", "--data-parallel 1 --checkpoint.stop_grace_s=1", WAIT_AT=6)
    eventually(lambda: "trained step 6" in host.output(), "the long step")
    ended(command(tmp_path / "laptop", "outlast stop ../store"))
    eventually(lambda: "outlast stop: training stops" in host.output(), "the launcher notices the stop")
    time.sleep(2 + AFTER_GRACE_S)
    (tmp_path / "a/continue").touch()
    ended(host, EXIT_HALTED)
    assert (
        json.loads(ended(command(tmp_path / "laptop", "outlast status ../store --json"), EXIT_HALTED))[
            "checkpoint_step"
        ]
        == 6
    )


def test_a_run_whose_checkpoints_are_freed_is_not_trained_again(tmp_path: Path) -> None:
    ended(launch(tmp_path / "a", EVERY=100))
    ended(command(tmp_path / "laptop", "outlast rm ../store --last --yes"))
    assert not [*tmp_path.glob("store/checkpoints/*")]
    output = ended(launch(tmp_path / "b", EVERY=100), 2)
    assert "that checkpoint was deleted" in output and "trained step" not in output
    ended(command(tmp_path / "laptop", "outlast status ../store"))
