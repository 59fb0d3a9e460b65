"""The torchrun recipe in docs/guides/trainer.md: a lighthouse and two groups, each started by hand."""

import os
import signal
import socket
from pathlib import Path
from typing import Any

import pytest
from cases import in_full
from paths import ROOT
from runs import (
    TIMEOUT_S,
    Shell,
    TrainerLaunch,
    alive,
    children,
    command_line,
    eventually,
    reference,
    same_bits,
    settings,
)

from outlast.core.events import read_events
from outlast.launch.helpers.lighthouse import free_port
from outlast.utils.host.sockets import wait_for_listener
from tests.system.docs.test_torchrun_recipe import GROUP, LIGHTHOUSE, rejection_message

TORCHFT = "RUST_BACKTRACE=1 torchft_lighthouse --min_replicas 2 --quorum_tick_ms 100 --join_timeout_ms 10000"
TINY: dict[str, Any] = {"training__steps": 16}


@pytest.mark.parametrize("ranks", [1, *in_full(2)])
def test_killed_group_rejoins_when_its_command_is_repeated(tmp_path: Path, ranks: int) -> None:
    # The single-rank case tests the default port if it is free. The other uses a free port and torchft's lighthouse.
    bind_flag, env, port = "", dict[str, str](), 29510
    if ranks == 2 or not _is_port_free(29510):
        port = free_port()
        bind_flag, env = f" --bind 127.0.0.1:{port}", {"TORCHFT_LIGHTHOUSE": f"http://127.0.0.1:{port}"}
    if ranks == 2:
        pytest.importorskip("torchft")
    line = LIGHTHOUSE if ranks == 1 else TORCHFT
    lighthouse = Shell(tmp_path / "lighthouse.out", line + bind_flag, tmp_path, anew=True)
    assert not wait_for_listener(("127.0.0.1", port), TIMEOUT_S, 0.1), "torchft's lighthouse imports torch first"
    run_dir = tmp_path / "runs" / "llama3_ft_debug"

    def start_group(number: int, name: str, line: str = GROUP, **extra_env: str) -> Shell:
        """Run a group's command in a directory outside the clone."""
        command = line.format(ranks=ranks, group=number).replace("./run_train.sh", str(ROOT / "run_train.sh"))
        slow = settings(**TINY, training__min_unit_ms=100, fault_tolerance__join_timeout_ms=2000)
        return Shell(tmp_path / name, f"{command} {' '.join(slow)}", tmp_path, env | extra_env)

    g0, g1 = start_group(0, "g0.out"), start_group(1, "g1.out", LOG_RANK="7")

    def commits(number: int) -> list[dict[str, Any]]:
        events = run_dir.exists() and [e for e in read_events(run_dir) if e["kind"] == "commit"]
        return [e for e in events or () if e["group"] == number]

    eventually(lambda: len(commits(1)) >= 3, "both groups train")
    victim = [pid for pid in children(g1.pid) if "torch.distributed.run" not in " ".join(command_line(pid))][-1]
    os.kill(victim, signal.SIGKILL)
    assert g1.end() == 1, "without MAX_RESTARTS, torchrun doesn't restart the group"
    assert "[rank0]:" in g0.output() and "[rank0]:" not in g1.output()
    missing = "g1 (127.0.0.1) has been away for" if ranks == 1 else "is waiting for more groups (see its --min_replicas"
    eventually(
        lambda: missing in g0.output(), "the survivor logs that it is waiting; only our lighthouse names the group"
    )
    assert ("waiting: too few groups" if ranks == 1 else "waiting: the lighthouse at http://") in g0.output()
    num_commits = len(commits(0))
    assert num_commits < 16 and g0.popen.poll() is None, "g0 waits for its peer"

    # The replica id can also come from the environment.
    line = GROUP.replace(" --fault_tolerance.replica_id={group}", "")
    g1 = start_group(1, "g1-again.out", line, REPLICA_GROUP_ID="1", RUST_LOG="info")
    assert (g0.end(), g1.end()) == (0, 0), g0.output() + g1.output()
    assert "healed from g0" in g1.output()
    assert lighthouse.popen.poll() is None
    verdict = same_bits(run_dir, reference(ranks, **TINY))
    assert verdict.lives == 3 and len(commits(0)) == 16
    assert not [pid for pid in _children_of(g0.pid, g1.pid) if alive(pid)]


def test_default_is_the_plain_trainer_on_one_rank(tmp_path: Path) -> None:
    line = f"{ROOT / 'run_train.sh'} {' '.join(settings(training__steps=3))}"
    plain = Shell(tmp_path / "plain.out", line, tmp_path, {"CONFIG_FILE": "configs/llama3_debug.toml"}, anew=True)
    assert plain.end() == 0, plain.output()
    starts = [e for path in (tmp_path / "runs").iterdir() for e in read_events(path) if e["kind"] == "start"]
    assert [(e["ranks"], e["steps"], e["trainer"]) for e in starts] == [(1, 3, "Trainer")]


def test_group_with_another_rank_count_is_rejected_and_the_run_continues(tmp_path: Path) -> None:
    endless: dict[str, Any] = {"training__steps": 100_000}
    run = TrainerLaunch(tmp_path / "run", 2, **endless)
    run.wait_step(1)
    job = run.job()
    args = settings(**endless, job__run_dir=tmp_path / "wider", fault_tolerance__lighthouse=job["lighthouse"])
    env = {"NGPU": "2", "OUTLAST_TOKEN": job["token"], "TRAIN_FILE": "outlast.ft.train", "REPLICA_GROUP_ID": "2"}
    wider = Shell(tmp_path / "wider.out", f"{ROOT / 'run_train.sh'} {' '.join(args)}", tmp_path, env)
    assert "rejected by the run: ranks per group is 2 here and 1 there" in rejection_message(wider)
    run.wait_step(run.step() + 2)
    os.kill(run.pid, signal.SIGTERM)
    run.end_in_order(143)
    assert not [e for e in run.events("died") if e["code"] != 143], "no other group died"


def _is_port_free(port: int) -> bool:
    try:
        socket.create_server(("127.0.0.1", port)).close()
    except OSError:
        return False
    return True


def _children_of(*pids: int) -> list[int]:
    return [child for pid in pids for child in children(pid)]
