"""Long fault tests: many seeds, many kills at random times, long outages and a full disk.

As in `test_faults.py`, each run must be bitwise identical to an uninterrupted run.
"""

import contextlib
import json
import os
import random
import re
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import pytest
from cases import by_check, in_full
from paths import ROOT
from runs import (
    SHORT,
    UNITS,
    Event,
    Launch,
    TrainerLaunch,
    alive,
    command_line,
    end_all,
    eventually,
    float_reference,
    groups_of,
    name_of,
    reference,
    same_bits,
    script_reference,
    tiny_disk,
    wasted,
)

from outlast.audit import audit
from outlast.config.timeouts import Timeouts
from outlast.core.events import from_ranges, read_events
from outlast.core.run_dir import checkpoint_files
from outlast.trainer.config import FaultTolerance

pytestmark = pytest.mark.timeout(1200)


# Lighthouse ----------------------------------------------------------------------------------------


@pytest.mark.timing  # each group that reaches a new lighthouse late adds a heal
def test_the_lighthouse_dies_at_least_ten_times(tmp_path: Path) -> None:
    """The run advances between the kills, because on a busy machine a restart may outlast any fixed period."""
    run = Launch(tmp_path / "run", 3, held=True, training__min_unit_ms=100)
    run.wait_ready(0, 1, 2)
    run.wait_step(1)
    began = time.time()
    for number in range(10):
        run.wait_step(run.step() + 1)
        time.sleep(0.03 * number)  # so that the kills strike in different parts of a step
        os.kill(pid := run.lighthouse_pid(), signal.SIGKILL)
        eventually(lambda pid=pid: run.lighthouse_pid() != pid, "a new lighthouse")
        run.wait_step(run.step() + 1)
    report = run.same_bits()
    assert not [e for e in run.events("died") if e["code"]] and report.lives == 3, "the same three processes"
    # On a busy machine a new lighthouse may hear from a group late. That group misses a step and heals, but nothing is
    # computed twice.
    assert report.redone_units == 0 and sum(e["t"] > began for e in run.events("heal")) <= 2


@pytest.mark.parametrize("number", [signal.SIGKILL, *in_full(signal.SIGSTOP)])
def test_a_long_lighthouse_outage(tmp_path: Path, number: signal.Signals) -> None:
    join_timeout_ms = 3000  # which shortens the timeout of a request too
    request_s = Timeouts.from_config(FaultTolerance(join_timeout_ms=join_timeout_ms)).quorum_request
    run = Launch(tmp_path / "run", 3, held=True, fault_tolerance__join_timeout_ms=join_timeout_ms, **SHORT)
    run.wait_ready(0, 1, 2)
    run.wait_step(4)
    os.kill(run.pid, signal.SIGSTOP)  # so that the launcher can't restart the lighthouse
    os.kill(run.lighthouse_pid(), number)
    run.release()
    time.sleep(5.0)  # the current step may still commit
    before = run.step()
    time.sleep(request_s if number == signal.SIGKILL else request_s + 5.0)  # so that a request times out
    assert run.step() == before < SHORT["training__steps"]
    if number == signal.SIGSTOP:
        os.kill(run.lighthouse_pid(), signal.SIGCONT)
    os.kill(run.pid, signal.SIGCONT)
    report = run.same_bits(**SHORT)
    assert report.lives == 3 and not [e for e in run.events("died") if e["code"]]
    assert report.redone_units == 0


# Many kills ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("seed", range(by_check(2, full=20)))
def test_every_chaos_seed_gives_the_same_bits(tmp_path: Path, seed: int) -> None:
    """The number of kills is limited, because on a busy machine a restart may take longer than their period."""
    chaos = f"kill every {1300 + seed % 5 * 100}ms times 20; kill at step 25; kill lighthouse at step {10 + seed}"
    run = Launch(tmp_path / "run", 3, chaos, seed, training__min_unit_ms=40, checkpoint__interval=1 + seed % 4)
    run.same_bits()
    assert sum(e["action"] == "kill" and e["target"] != "lighthouse" for e in run.events("chaos")) >= 2


BIG: dict[str, Any] = {"script__width": 1800, "training__steps": 40}
"""3.3M parameters, so that exchanges and heals take long enough for kills to hit them."""


@pytest.mark.parametrize("seed", range(by_check(1, full=3)))
@pytest.mark.timing  # the run advances during restarts, so slow ones leave room for too few kills
def test_kills_in_the_middle_of_exchanges_and_heals(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    script_reference(3, 1, **BIG)
    run = Launch(tmp_path / "run", 3, checkpoint__interval=10, training__min_unit_ms=120, **BIG)
    run.wait_step(1)
    kills = 0
    while kills < 12 and run.step() < BIG["training__steps"] - 8:
        group, choice = rng.randrange(3), rng.random()
        since = run.events()[-1]["t"]
        eventually(lambda group=group: alive(run.pid_of(group)), f"g{group} is back after its backoff")
        if kills < 2:  # a group that is still starting takes part in no exchange
            eventually(lambda g=group, t=since: is_training(run, g, t), f"g{group} trains with peers")
        pid = run.kill(group)
        kills += 1
        eventually(lambda group=group, pid=pid: run.pid_of(group) != pid, f"g{group} is back")
        if choice < 0.3:  # kill it again, between its start and the end of its heal
            time.sleep(rng.uniform(0.0, 0.6))
            run.kill(group)
        elif choice < 0.7:  # kill its donor, before or during the transfer
            events = eventually(lambda g=group, t=since: snapshot_or_commit(run, g, t), "a donor, or none needed")
            time.sleep(rng.uniform(0.0, 0.15))
            with contextlib.suppress(ProcessLookupError):  # it may be waiting for its restart
                run.kill(events[-1]["group"])
        run.wait_step(run.step() + rng.randrange(1, 3))
        time.sleep(rng.uniform(0.0, 0.4))
    run.same_bits(**BIG)
    assert kills >= 5 and run.events("retry")


LARGE: dict[str, Any] = {"script__width": 5900, "script__microbatches": 1, "training__steps": 7}
"""A state of 400 MB: 35M parameters with two moments each."""


@pytest.mark.timing  # the kill must arrive during the transfer
def test_the_donor_of_a_large_state_dies_when_half_of_it_is_sent(tmp_path: Path) -> None:
    run = Launch(tmp_path / "run", 3, held=True, checkpoint__enable="false", **LARGE)
    run.wait_ready(0, 1, 2)
    run.wait_step(2)
    killed_at = time.time()
    killed = run.kill(2)
    donor = eventually(lambda: [e for e in run.events("snapshot") if e["t"] > killed_at], "a donor")[0]
    pid = run.pid_of(donor["group"])
    eventually(lambda: bytes_sent(pid) > 40e6, "part of the state is sent")
    os.kill(pid, signal.SIGKILL)
    run.wait_back(2, killed)
    run.wait_back(donor["group"], pid)
    run.same_bits(**LARGE)
    # Only a restarted group heals from step 0 by now. On a busy machine, any other may fall behind and heal too.
    heals = [e for e in run.events("heal") if e["t"] > killed_at and not e["from_step"]]
    assert donor["bytes"] > 400e6 and {e["group"] for e in heals} == {2, donor["group"]}
    assert all({*e["donors"]} - {name_of(donor)} for e in heals), "another donor sent the dead one's share"


def bytes_sent(pid: int) -> int:
    """Return the most bytes that a process has sent on any one connection."""
    output = subprocess.run(["ss", "-Htinp"], capture_output=True, text=True, check=True).stdout
    lines = [line for line in output.replace("\n\t", " ").splitlines() if f"pid={pid}," in line]
    return max((int(n) for line in lines for n in re.findall(r"bytes_sent:(\d+)", line)), default=0)


def is_training(run: Launch, group: int, t: float) -> bool:
    """Return whether the group has begun a step with peers since `t`."""
    return any(e["group"] == group and e["t"] > t and e["exchange"] and e["active"][1:] for e in run.events("plan"))


def snapshot_or_commit(run: Launch, group: int, t: float) -> list[Event]:
    """Return the snapshots served since `t`, or the group's commits if it resumed from a checkpoint instead."""
    spawned = [e["t"] for e in run.events("spawn") if e["group"] == group][-1]
    commits = [e for e in run.events("commit") if e["group"] == group and e["t"] > spawned]
    return [e for e in run.events("snapshot") if e["t"] > t] or commits


def test_pauses_at_any_moment(tmp_path: Path) -> None:
    chaos = (
        "stop every 1900ms for 700ms times 9; stop 2 every 4300ms for 900ms times 3; "
        "stop 1 at step 20 for 3s; kill at step 30"
    )
    timing: dict[str, Any] = {"training__min_unit_ms": 60, "fault_tolerance__process_group_timeout_ms": 1000}
    run = Launch(tmp_path / "run", 3, chaos, chaos_seed=5, **timing)
    run.same_bits()
    assert sum(e["action"] == "stop" for e in run.events("chaos")) >= 5


def test_the_launcher_is_killed_repeatedly(tmp_path: Path) -> None:
    at = 0
    for groups in (2, 3, 1):
        run = Launch(tmp_path / "run", groups, data_parallel=3, held=True, checkpoint__interval=1, **SHORT)
        run.wait_step(at + 2)
        run.popen.kill()
        run.popen.wait()
        eventually(lambda run=run: not run.left(), "no process of the run is left")
        at = run.step()
    Launch(tmp_path / "run", 3, **SHORT).same_bits(**SHORT)


def test_the_fork_server_dies_with_all_its_groups(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FORKED_EXECS_CHILDREN", "1")
    run = Launch(tmp_path / "run", 3, held=True, checkpoint__interval=4, **SHORT)
    for step in (5, 9):
        run.wait_ready(0, 1, 2)
        run.wait_step(step)
        eventually(lambda: checkpoint_files.newest_step(run.run_dir), "a checkpoint")
        ranks = [run.pid_of(g) for g in range(3)]
        fork_server = int(Path(f"/proc/{ranks[0]}/stat").read_text().rsplit(")", 1)[1].split()[1])
        assert "outlast.launch.replicas.forkserver" in command_line(fork_server)
        os.kill(fork_server, signal.SIGKILL)
        eventually(lambda ranks=ranks: not any(map(alive, ranks)), "its groups exit with it")
    run.wait_ready(0, 1, 2)
    run.same_bits(**SHORT)
    assert len([e for e in run.events("checkpoint") if e["action"] == "load"]) >= 6


def test_no_step_commits_with_fewer_than_min_replica_size_groups(tmp_path: Path) -> None:
    chaos = "kill g1 at step 10; kill g0 at step 20; stop g1 for 2s at step 30; kill lighthouse every 2s times 15"
    timing: dict[str, Any] = {"training__min_unit_ms": 30, "fault_tolerance__process_group_timeout_ms": 1000}
    run = Launch(tmp_path / "run", 2, chaos, **timing, fault_tolerance__min_replica_size=2)
    run.same_bits()
    assert {len(groups_of(e)) for e in run.events("commit")} == {2}


@pytest.mark.parametrize("groups", [3, *in_full(4)])
def test_float_accumulation_keeps_samples_and_schedule(tmp_path: Path, groups: int) -> None:
    """If the microbatches divide evenly among the groups, faults change no bit either."""
    floats: dict[str, Any] = {"training__accumulation": "float"}
    expected = reference(**floats)
    chaos = "kill every 1700ms times 4; stop g1 for 1s at step 15; kill lighthouse at step 20"
    run = TrainerLaunch(tmp_path / "run", groups, chaos, training__min_unit_ms=40, **floats)
    assert ("faults can change the rounding" in run.end_in_order(0)) == bool(UNITS % groups)
    if not UNITS % groups:
        same_bits(run.run_dir, float_reference(groups))
    report = audit(run.events())
    assert report.broken == () and report.finished and report.samples_exactly_once
    same = ("step", "samples", "data", "tokens", "lr", "skipped")
    for actual, wanted in zip(report.history, expected.history, strict=True):
        assert [getattr(actual, name) for name in same] == [getattr(wanted, name) for name in same]
        assert actual.loss == pytest.approx(wanted.loss, rel=1e-4)


def test_graceful_stops_lose_no_microbatch(tmp_path: Path) -> None:
    rng = random.Random(1)
    run = Launch(tmp_path / "run", 3, held=True, training__steps=24, training__min_unit_ms=80)

    def live_groups() -> list[int]:
        """Wait until three groups are up to date, and return them, oldest first."""
        gone = {e["pid"] for e in run.events("died")}
        eventually(lambda: len(run.events("spawn")) == len(gone) + 3, "three groups have started")
        run.wait_ready(*(groups := [e["group"] for e in run.events("spawn") if e["pid"] not in gone]))
        return groups

    for _ in range(6):
        group = live_groups()[0]
        run.wait_step(run.step() + 2)
        time.sleep(rng.uniform(0.0, 0.2))
        pid = run.kill(group, signal.SIGTERM)
        eventually(lambda pid=pid: [e for e in run.events("died") if e["pid"] == pid], f"g{group} leaves")
        run.join()
    live_groups()
    report = run.same_bits(training__steps=24)
    assert report.redone_units == 0
    assert sorted(e["code"] for e in run.events("exit")) == [0] * 3 + [143] * 6


# A full disk ---------------------------------------------------------------------------------------


def fill(disk: Path) -> Path:
    """Fill the disk with one file, and return its path."""
    ballast = disk / "ballast"
    with contextlib.suppress(OSError), ballast.open("wb", buffering=0) as f:
        while True:
            f.write(bytes(4096))
    return ballast


def test_a_disk_that_fills_up_and_is_freed(tmp_path: Path) -> None:
    """Training continues while the disk is full. If it stays full, the run exits with a reason and can be resumed."""
    with tiny_disk(tmp_path / "disk", "16m") as disk:
        often: dict[str, Any] = {"checkpoint__interval": 5, "checkpoint__keep_latest_k": 2}
        run = Launch(disk / "run", 3, out=tmp_path, training__min_unit_ms=60, **often)
        run.wait_step(12)
        ballast = fill(disk)
        eventually(lambda: re.search(r"the checkpoint of step \d+ FAILED.*No space left", run.output()), "the warning")
        ballast.unlink()
        report = run.same_bits()
        assert report.lives == 3, "no group died"

        run = Launch(
            disk / "other", 2, out=tmp_path, training__min_unit_ms=60, **often, checkpoint__max_unsaved_steps=10
        )
        run.wait_step(6)
        ballast = fill(disk)
        output = run.end_in_order(3)
        assert (
            "no checkpoint could be written for 1" in output
            and "restarts" in output
            and "resuming from the checkpoint" not in output
        )
        ballast.unlink()
        Launch(disk / "other", 2, out=tmp_path, training__min_unit_ms=60).end_in_order()
        # The groups lost their last events at different points, so the audit may find a step without its microbatches.
        assert checkpoint_files.done_marker(disk / "other")["digest"] == run.reference().final_digest
        end_all()


# The cost of a death -------------------------------------------------------------------------------


@pytest.mark.timing  # the kills follow the clock, so on a busy machine too many come before the first commit
def test_only_the_dead_groups_microbatches_are_recomputed(tmp_path: Path) -> None:
    num_kills = by_check(5, full=12)
    command = [sys.executable, "-m", "bench", "recovery_time", f"--folder={tmp_path}"]
    command += [f"--kills={num_kills}", "--stops=0", "--hangs=0"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stdout + done.stderr
    results = json.loads(done.stdout)
    print(results)
    events = read_events(tmp_path / "kill")
    report = audit(events)
    kills = [i for i in report.incidents if i.kind == "kill"]
    assert len(kills) >= results["kill"]["n"] >= num_kills - 2, "a kill before the first commit has no gap to measure"
    assert {i.group for i in kills} == {0, 1, 2}
    shares = {
        (e["step"], name_of(e)): from_ranges(e["units"]) | from_ranges(e["held"]) for e in events if e["kind"] == "plan"
    }
    pids = {e["pid"] for e in events if e["kind"] == "chaos"}
    killed = {name_of(e): e for e in events if e["kind"] == "start" and e["pid"] in pids}
    for name in {name_of(e) for e in events if e["kind"] == "unit"} - killed.keys():
        assert not wasted(events, name), "a survivor keeps its microbatches"
    for name in killed:
        lost = wasted(events, name)
        assert len({step for step, _ in lost}) <= 1, "at most one step's microbatches are lost"
        assert all(unit in shares[step, name] for step, unit in lost)
    assert report.redone_units == sum(len(wasted(events, name)) for name in killed)
    assert report.redone_units == sum(i.redone_units or 0 for i in kills)
