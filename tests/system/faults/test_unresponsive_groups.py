"""A silent group may be dead, stopped, hung or just slow. An overloaded host must not lose any groups."""

import os
import signal
import subprocess
import sys

from runs import eventually

from outlast.core.replication.lighthouse import messages
from outlast.core.replication.lighthouse.job_state import STARVATION_FACTOR, JobState, PendingRequest
from outlast.core.replication.lighthouse.quorum import QuorumRules
from outlast.utils.processes.process_state import CpuWaitTimer, is_stopped, pid_namespace_id, state


def test_a_member_known_to_be_alive_is_kept_without_heartbeats() -> None:
    job, alive = JobState(QuorumRules(1, 60.0, 1.0)), {"slow"}
    for name in ("slow", "vanished"):
        job.heartbeat(name, 0.0)
    job.update(1.5, 0, alive.__contains__)
    assert list(job.last_seen) == ["slow"]
    assert list(job.departures) == [("vanished", "silent for 1 s", False, 0)]
    job.heartbeat("slow", 2.0)
    for tenth in range(30, 10 * STARVATION_FACTOR + 10):  # the limit counts from its last heartbeat
        job.update(tenth / 10, 0, alive.__contains__)
    assert list(job.last_seen) == ["slow"]
    job.update(2.0 + 2 * STARVATION_FACTOR, 0, alive.__contains__)
    assert not job.last_seen, "a member that never sends a heartbeat is dropped eventually"


def test_the_lighthouse_reports_missing_members_with_hosts_and_times() -> None:
    job = JobState(QuorumRules(2, 60.0, 5.0))
    for name, host in (("g0:a", "10.0.0.1"), ("g1:b", "10.0.0.2"), ("g2:c", "10.0.0.3"), ("g3:d", "")):
        job.heartbeat(name, 0.0, host)
    job.leave("g1:b", "killed by SIGKILL", gone=True)
    job.leave("g2:c", "healing", gone=False)
    assert job.wait_reason("g0:a", 3.0) == "", "it has no pending request"
    job.add_request(PendingRequest(messages.QuorumMember(replica_id="g0:a"), False, lambda _: None, 3.0))
    assert job.wait_reason("g0:a", 4.0) == (
        "too few groups: 1 ready, but 2 required (min_replicas); g3 isn't ready; g1 (10.0.0.2) has been away for 4 s: "
        "killed by SIGKILL; g2 (10.0.0.3) has been away for 4 s: healing"
    )
    job.heartbeat("g1:restarted", 4.0, "10.0.0.2")
    assert "g1 (10.0.0.2) isn't ready" in job.wait_reason("g0:a", 4.0)
    assert "SIGKILL" not in job.wait_reason("g0:a", 4.0)


def test_waiting_for_a_cpu_is_distinguished_from_sleeping() -> None:
    assert pid_namespace_id()
    loop = f"import os; os.sched_setaffinity(0, {{{min(os.sched_getaffinity(0))}}})\nwhile True: pass"
    processes = [subprocess.Popen([sys.executable, "-c", loop]) for _ in range(2)]  # two processes share one CPU
    busy = [process.pid for process in processes]
    sleeper = subprocess.Popen(["sleep", "600"])
    try:
        eventually(lambda: state(sleeper.pid) == "S", "it sleeps")
        sleeper_timer, busy_timer = CpuWaitTimer(sleeper.pid), CpuWaitTimer(busy[0])
        sleeper_timer.start()
        busy_timer.start()
        eventually(lambda: busy_timer.seconds() > 0.1, "the busy process has waited")
        assert sleeper_timer.seconds() == 0
        os.kill(busy[0], signal.SIGSTOP)
        eventually(lambda: is_stopped(busy[0]), "it is stopped")
        assert not is_stopped(busy[1])
    finally:
        for process in [*processes, sleeper]:
            process.kill()
            process.wait()
    assert state(busy[0]) == "", "there is no such process"
