"""What a launcher's pool of groups does after a failure."""

import contextlib
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from outlast.config.context.rank_plan import RankPlan
from outlast.config.sources.parser import Sources
from outlast.launch.console.screen import Screen
from outlast.launch.event_loop import EventLoop
from outlast.launch.multinode import host_pool
from outlast.launch.multinode.roster import Ending, Group, HostExit
from outlast.launch.replicas.replica_pool import JobSpec, ReplicaPool
from outlast.launch.replicas.restart_count import RestartCount
from outlast.launch.replicas.restart_policy import MAX_RESTARTS
from outlast.launch.script import read_options


@pytest.fixture
def loop(tmp_path: Path) -> Iterator[EventLoop]:
    (tmp_path / "logs").mkdir()
    with contextlib.closing(EventLoop(tmp_path, Screen())) as event_loop:
        yield event_loop


def job_in(directory: Path) -> JobSpec:
    run_dir = Mock(path=directory, log_path=lambda name: directory / "logs" / f"{name}.log")
    options = read_options(Sources.from_args(["--groups=1"]))
    return JobSpec(options, run_dir, RankPlan(), "http://127.0.0.1:1", 0, Mock(ready=False), Mock())


def test_the_loop_goes_on_while_a_restart_is_counted(loop: EventLoop, monkeypatch: pytest.MonkeyPatch) -> None:
    answered = threading.Event()
    monkeypatch.setattr(RestartCount, "add", lambda *_, **__: answered.wait(60) and (MAX_RESTARTS, 4))
    pool = ReplicaPool(loop, job_in(loop.run_dir))
    pool._fork_server_due_s = None
    pool.start()
    (group,) = pool.groups
    group.begin_incarnation("0123abcd")
    pool._on_exit(group, group.members[0], 1, "ValueError: a damaged sample")
    pool.poll(time.monotonic())
    assert not pool.take_exits() and group.due_s > time.monotonic() + 1e6

    answered.set()
    pool._held_exits[0].count.result(60)
    pool.poll(time.monotonic())
    assert pool.take_exits() == ["restart"]
    assert pool.fatal_error and "step 4: ValueError: a damaged sample" in pool.fatal_error.reason


def test_a_group_across_hosts_has_the_error_of_any_of_them(loop: EventLoop, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("LivenessMonitor", "RosterFile"):
        monkeypatch.setattr(host_pool, name, Mock())
    pool = host_pool.HostPool(loop, job_in(loop.run_dir), Mock(), "token", None)
    pool.add([0])
    failure = HostExit("other", 1, 1, "ValueError: a damaged sample")
    ended = Group(0, "0123abcd", ("own", "other"), "127.0.0.1", 1, exits=(failure,))
    pool._conclude(pool.groups[0], Ending(ended, is_reporter=False, lacks_hosts=False))
    assert pool.last_error == failure.detail
