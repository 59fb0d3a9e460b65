"""End-to-end fault tests with real processes and signals.

Groups are killed, paused, added or rejected, and every step of the run must be bitwise identical to that of an
uninterrupted run (`BaseLaunch.same_bits`). The long tests are in `test_faults_long.py`.
"""

import os
import re
import resource
import signal
import socket
import time
from pathlib import Path
from typing import Any

import pytest
from cases import in_full
from holds import Hold
from runs import (
    SHORT,
    Launch,
    Process,
    TrainerLaunch,
    alive,
    eventually,
    groups_of,
    name_of,
    settings,
    wasted,
)

from outlast.core.events import last_commit, read_events
from outlast.core.run_dir.checkpoint_files import newest_step
from outlast.launch.helpers.lighthouse import free_port

# Lighthouse, donor, pause --------------------------------------------------------------------------


@pytest.mark.timing
def test_lighthouse_deaths_a_killed_donor_and_a_paused_group(tmp_path: Path) -> None:
    chaos = (
        "kill lighthouse at step 2; kill lighthouse at step 3; stop lighthouse for 1s at step 4; "
        "kill lighthouse at step 10; kill g0 at step 13; stop g1 for 3s at step 31"
    )
    timing: dict[str, Any] = {"training__min_unit_ms": 200, "fault_tolerance__detection": "wan"}
    timing |= {"fault_tolerance__process_group_timeout_ms": 5000}
    longer: dict[str, Any] = {"training__steps": 45}
    run = Launch(tmp_path / "run", 3, chaos, **timing, **longer)
    report = run.same_bits(**longer)
    events = run.events()
    faults = [(e["action"], e["target"], e["t"]) for e in events if e["kind"] == "chaos"]
    assert [f[:2] for f in faults] == [
        *[("kill", "lighthouse")] * 2,
        *[("stop", "lighthouse"), ("continue", "lighthouse"), ("kill", "lighthouse")],
        *[("kill", "g0"), ("stop", "g1"), ("continue", "g1")],
    ]
    killed, stopped, continued = (t for _, _, t in faults[5:])
    commits = [e for e in events if e["kind"] == "commit"]

    # The same three processes survived four lighthouse outages.
    first = {name_of(e) for e in commits if e["t"] < faults[0][2]}
    assert {name_of(e) for e in commits if faults[4][2] < e["t"] < killed} == first and len(first) == 3
    assert not [e for e in events if e["kind"] == "died" and e["t"] < killed]

    # The restarted group has its peers' learning rate, weights and optimizer state for the next 8 steps.
    again = next(e["t"] for e in commits if e["group"] == 0 and name_of(e) not in first)
    back = [e for e in events if e["kind"] == "heal" and e["group"] == 0 and killed < e["t"] < again][-1]
    assert {*back["donors"]} <= first and name_of(back) not in first
    expected = run.reference(**longer)
    rates = {s.step: s.lr for s in expected.history}
    for step in range(back["step"] + 1, back["step"] + 9):
        step_commits = [e for e in commits if e["step"] == step and e["t"] > killed]
        digests = [e for e in events if e["kind"] == "digest" and e["step"] == step and e["t"] > killed]
        assert {e["group"] for e in step_commits} == {e["group"] for e in digests} == {0, 1, 2}
        assert {e["lr"] for e in step_commits} == {rates[step]}
        assert {e["sha256"] for e in digests} == {expected.digests[step]}
    assert len({rates[s] for s in range(back["step"] + 1, back["step"] + 9)}) == 8, "the rate changes at every step"

    # The others continued without the paused group, which committed none of the steps it missed, and then healed.
    missed = {e["step"] for e in commits if stopped < e["t"] < continued}
    missed -= {e["step"] for e in commits if e["group"] == 1 and e["t"] <= stopped}
    assert missed and {e["group"] for e in commits if e["step"] in missed and e["t"] < continued} == {0, 2}
    assert not [e for e in commits if e["group"] == 1 and e["step"] in missed - {min(missed)}]
    healed = next(e for e in events if e["kind"] == "heal" and e["t"] > continued and e["group"] == 1)
    assert healed["step"] >= max(missed) and name_of(healed) in first, "the same process healed"
    assert {i.kind for i in report.incidents} >= {"lighthouse", "kill", "stop"}


# No checkpoints; single groups stop ----------------------------------------------------------------


def test_all_groups_die_before_the_first_checkpoint(tmp_path: Path) -> None:
    """The run starts over from the same initial weights."""
    both = "kill g0 at step 4; kill g1 at step 4"
    run = Launch(
        tmp_path / "run", 2, both, holds=[Hold(0, groups=2), Hold(8, deaths=2)], checkpoint__interval=1000, **SHORT
    )
    assert run.same_bits(**SHORT).twice_committed, "steps were redone"


def test_four_groups_shrink_to_two_without_checkpoints(tmp_path: Path) -> None:
    overrides: dict[str, Any] = {"training__steps": 16, "script__microbatches": 2}
    run = Launch(
        tmp_path / "run",
        4,
        "kill g3 at step 5",
        held=True,
        checkpoint__enable="false",
        training__min_unit_ms=20,
        **overrides,
    )
    run.wait_ready(0, 1, 2, 3)
    run.wait_step(6)
    run.wait_back(3, eventually(lambda: run.events("chaos"), "the kill")[0]["pid"])

    # Simulate a disk that is full for a while.
    pid, hard_limit = run.pid_of(1), resource.getrlimit(resource.RLIMIT_FSIZE)[1]
    resource.prlimit(pid, resource.RLIMIT_FSIZE, (0, hard_limit))
    eventually(lambda: "[g1] outlast: events can't be written to" in run.output(), "the warning")
    run.wait_commits(2, after=time.time())
    resource.prlimit(pid, resource.RLIMIT_FSIZE, (hard_limit, hard_limit))

    run.wait_ready(0, 1, 2, 3)
    run.wait_step(run.step() + 1)
    stopped_pids = run.kill(2, signal.SIGTERM), run.pid_of(0)  # one group is preempted, and another is asked to leave
    assert run.leave("g0") == "outlast leave: g0 has left: stopped as asked\n"
    eventually(lambda: len(run.events("exit")) == 2, "both have left")
    report = run.same_bits(**overrides)
    events = run.events()
    assert not (run.run_dir / "checkpoints").exists(), "no state was loaded from disk"
    assert {e["group"] for e in events if e["kind"] == "heal"} >= {3}
    commits = [e for e in events if e["kind"] == "commit"]
    assert {len(groups_of(e)) for e in commits} >= {2, 4}
    assert {e["units"] for e in commits} == {4 * 2}, "the batch doesn't depend on the number of groups"

    left = [e for e in events if e["kind"] == "exit" and e["group"] in (0, 2)]
    assert [(e["code"], e["reason"]) for e in left] == [(143, "stopped as asked")] * 2
    assert [e["code"] for e in events if e["kind"] == "died" and e["pid"] in stopped_pids] == [143] * 2
    assert not [unit for e in left for unit in wasted(events, name_of(e))], "they finished their step"
    last = max(e["t"] for e in left)
    assert not [e for e in events if e["kind"] == "spawn" and e["group"] in (0, 2) and e["t"] > left[0]["t"]]
    assert {e["group"] for e in commits if e["t"] > last} == {1, 3}
    assert max(e["step"] for e in commits) > max(e["step"] for e in left)
    assert sorted((i.group, i.redone_units) for i in report.incidents if i.kind == "leave") == [(0, 0), (2, 0)]


BREAKS = """
from outlast.trainer import Trainer

class Breaks(Trainer):
    def batch(self, samples):
        if self.config.fault_tolerance.replica_id == 1 and samples.start >= 60:
            raise ValueError("this machine can't read them\\nA hint, as CUDA gives.")
        return super().batch(samples)
"""


def test_the_launcher_gives_up_on_a_group_that_keeps_failing_at_one_step(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "breaks.py").write_text(BREAKS)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    overrides: dict[str, Any] = {"job__trainer": "breaks:Breaks"}
    overrides |= {"fault_tolerance__min_replica_size": 2}  # the run waits for it
    run = TrainerLaunch(tmp_path / "run", 2, "kill g1 at step 3", training__min_unit_ms=20, **overrides)
    output = run.end_in_order(1)
    assert output.count("ValueError: this machine can't read them") >= 6
    assert "g1 keeps failing, which leaves 1 of the 2 groups" in output
    died = [e for e in run.events("died") if e["group"] == 1]
    assert [e["restart_in"] for e in died] == [0.0, 0.0, 0.5, 1.0, 2.0, 4.0, None]
    assert re.match(
        "exit code 1; giving up after 6 consecutive failures .*; ValueError: this machine", died[-1]["reason"]
    )


# Foreign groups; stop requests ---------------------------------------------------------------------


def test_foreign_groups_are_rejected_and_a_stopped_run_resumes(tmp_path: Path) -> None:
    run = TrainerLaunch(
        tmp_path / "run", 2, held=True, training__min_unit_ms=20, fault_tolerance__detection=3.0, **SHORT
    )
    run.wait_ready(0, 1)
    run.wait_step(1)
    seed = run.stranger("seed", run.job()["token"], training__seed=1)
    job = run.stranger("job", "another job's token", training__steps=3, fault_tolerance__group_size=1)
    assert "training.seed is 1 here and 0 there" in seed.refusal()
    assert job.end() == 0 and "step 3/3" in job.output(), "another job on the same lighthouse runs independently"
    others = {name_of(e) for e in read_events(job.out.with_suffix(""))}
    assert others and not others & {name for e in run.events("quorum") for name in e["members"]}
    quorums = eventually(
        lambda: [e for e in run.events("quorum") if len(e["members"]) > 2], "the foreign group was in a quorum"
    )
    run.wait_step(quorums[-1]["step"] + 1)
    assert not run.events("died", "retry", "heal", "refused"), "the job was unaffected"

    pids = [run.pid_of(0), run.pid_of(1), run.lighthouse_pid()]
    os.kill(run.pid, signal.SIGTERM)
    run.end_in_order(143)
    assert not any(map(alive, pids))
    assert [(e["code"], e["reason"]) for e in run.events("exit")] == [(143, "stopped as asked")] * 2
    for incarnation in {name_of(e) for e in run.events("commit")}:
        assert not wasted(run.events(), incarnation), "no microbatch was wasted"
    stopped_at = run.step()

    again = TrainerLaunch(run.run_dir, 3, **SHORT)
    again.same_bits(**SHORT)
    loads = [e["step"] for e in again.events("checkpoint") if e["action"] == "load"]
    assert stopped_at in loads, "no step was lost"
    assert len([e for e in again.events("commit") if e["step"] == stopped_at]) == 2, "no step was redone"


def test_a_restarted_group_resumes_from_the_checkpoint_of_the_last_group_to_leave(tmp_path: Path) -> None:
    run = Launch(tmp_path / "run", 2, held=True, training__min_unit_ms=20, checkpoint__interval=1000, **SHORT)
    run.wait_ready(0, 1)
    run.wait_step(3)
    run.kill(1)
    run.kill(0, signal.SIGTERM)
    run.same_bits(**SHORT)


# Bad input at run time -----------------------------------------------------------------------------


def test_unrecoverable_errors_are_reported_in_one_line(tmp_path: Path) -> None:
    lost = Launch(tmp_path / "lost", 2, "kill all at step 3", holds=[Hold(8, deaths=2)], checkpoint__enable="false")
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        in_use = Launch(tmp_path / "in-use", 2, fault_tolerance__lighthouse=f"http://127.0.0.1:{port}")
        assert f"port {port} is in use" in in_use.refusal(1)
    nowhere = {"lighthouse": f"http://127.0.0.1:{port}", "detection": 0.1, "join_timeout_ms": 200}
    args = settings(job__run_dir=tmp_path / "nowhere", **{f"fault_tolerance__{k}": v for k, v in nowhere.items()})
    alone = Process(tmp_path / "nowhere.out", "train", *args, "--fault_tolerance.enable", env={"OUTLAST_TOKEN": "t"})
    assert f"no lighthouse at http://127.0.0.1:{port} after 1.2 s" in alone.refusal(1)
    output = lost.end_in_order(2)
    step = lost.step()
    assert step >= 3 and f"steps 1-{step} were committed, but the weights are lost" in output


@pytest.mark.parametrize("lighthouse_dies", [True, *in_full(False)])
@pytest.mark.timing
def test_a_stopping_group_checkpoints_even_in_the_middle_of_a_step(tmp_path: Path, lighthouse_dies: bool) -> None:
    """For example, all hosts are being preempted, so no peer will return to finish the step with the last group."""
    address = f"127.0.0.1:{free_port()}"
    rules = ("--heartbeat-timeout-ms", "500", "--state", "none", "--http", "none", "--min-replicas", "2")
    lighthouse = Process(tmp_path / "lighthouse.out", "lighthouse", "--bind", address, *rules)
    run_dir, env = tmp_path / "run", {"OUTLAST_TOKEN": "t", "TORCHFT_LIGHTHOUSE": f"http://{address}"}
    args = [
        *settings(training__steps=10_000, training__min_unit_ms=50, checkpoint__stop_grace_s=10),
        f"--job.run_dir={run_dir}",
    ]
    args += ["--fault_tolerance.enable", "--fault_tolerance.min_replica_size=2"]
    groups = [
        Process(tmp_path / f"g{i}.out", "train", *args, f"--fault_tolerance.replica_id={i}", env=env) for i in (0, 1)
    ]
    eventually(lambda: last_commit(run_dir) > 2, "steps")
    if lighthouse_dies:
        lighthouse.popen.kill()
    groups[1].popen.kill()
    time.sleep(1)  # by now the surviving group has noticed both deaths
    os.kill(groups[0].pid, signal.SIGTERM)
    assert groups[0].end(30.0) == 143, groups[0].output()
    assert newest_step(run_dir) == last_commit(run_dir)
