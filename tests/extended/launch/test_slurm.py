"""The job arrays of docs/reference/operations.md on a real one-node Slurm cluster on loopback, with preempted jobs."""

import os
import random
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from paths import ROOT
from runs import eventually, reference, same_bits, script_command, script_reference, settings

from outlast.core.events import last_commit, read_events
from outlast.core.run_dir import checkpoint_files
from outlast.launch.helpers.lighthouse import free_port
from tests.extended.docs.test_clusters import SCRIPT
from tests.system.launch.multinode.test_unchanged_script import SCRIPT as DDP_SCRIPT
from tests.system.launch.multinode.test_unchanged_script import files_in, plain_files

STEPS = 400
START_SOON = "StartTime=now+2"  # Slurm kills a job that restarts in the second in which it was requeued
COMMANDS = ("slurmctld", "slurmd", "munged", "sbatch")
CONFIG = """ClusterName=one
SlurmctldHost={host}(127.0.0.1)
SlurmUser=root
SlurmdUser=root
AuthType=auth/munge
StateSaveLocation={folder}
SlurmdSpoolDir={folder}
SlurmctldPidFile={folder}/slurmctld.pid
SlurmdPidFile={folder}/slurmd.pid
SlurmctldLogFile={folder}/slurmctld.log
SlurmdLogFile={folder}/slurmd.log
SlurmctldPort={ports[0]}
SlurmdPort={ports[1]}
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
ReturnToService=2
KillWait=30
MailProg=/bin/true
NodeName={host} NodeAddr=127.0.0.1 CPUs={cores} State=UNKNOWN
PartitionName=all Nodes={host} Default=YES MaxTime=INFINITE State=UP PreemptMode=REQUEUE
"""


@pytest.fixture
def slurm(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Run a Slurm cluster that consists of this host."""
    if missing := [command for command in COMMANDS if not shutil.which(command)]:
        pytest.skip(f"no {missing[0]} here (Debian: slurm-wlm, munge)")
    if os.geteuid():
        pytest.skip("Slurm's daemons have to be root here")
    with socket.create_server(("127.0.0.1", free_port())) as first:  # held, so that the second port differs
        ports = [first.getsockname()[1], free_port()]
    folder, host = tmp_path / "slurm", socket.gethostname().partition(".")[0]
    folder.mkdir()
    text = CONFIG.format(host=host, folder=folder, ports=ports, cores=len(os.sched_getaffinity(0)))
    (folder / "slurm.conf").write_text(text)
    monkeypatch.setenv("SLURM_CONF", str(folder / "slurm.conf"))
    monkeypatch.setenv("PATH", f"{Path(sys.executable).parent}:{os.environ['PATH']}")
    if subprocess.run(["munge", "-n"], check=False, capture_output=True).returncode:
        pytest.skip("munged doesn't run here")
    daemons = [subprocess.Popen([name, "-D"], stdout=subprocess.DEVNULL) for name in ("slurmctld", "slurmd")]
    try:
        eventually(lambda: "idle" in slurm_output("sinfo", "-h", "-o", "%T"), "the cluster is ready")
        yield
    finally:
        for daemon in reversed(daemons):
            daemon.terminate()
            daemon.wait(30.0)


def slurm_output(*command: str) -> str:
    """Run a Slurm command and return its output."""
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout


def submit(folder: Path, tasks: int, steps: int) -> str:
    """Submit the documented batch script with a tiny training script, and return the array's job id."""
    flags = {"checkpoint__interval": 20, "fault_tolerance__interface": "lo"}
    script, *words = script_command(4, training__steps=steps, training__min_unit_ms=20, **flags)
    text = SCRIPT.replace("train.py --data-parallel 4", script).replace(" &\n", f" {' '.join(words)} &\n")
    (folder / "job.sh").write_text(text)
    command = ["sbatch", "--parsable", "--oversubscribe", f"--array=0-{tasks - 1}", "job.sh"]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, check=True).stdout.strip()


@pytest.mark.usefixtures("slurm")
def test_time_limit_requeues_only_its_own_array_task(tmp_path: Path) -> None:
    """The last task's SLURM_JOB_ID is also the id of the whole array."""
    job = submit(tmp_path, tasks=2, steps=100_000)
    run = tmp_path / "runs" / job

    def group_counts() -> list[int]:
        return [len(e["by"]) for e in read_events(run) if e["kind"] == "commit"] if run.exists() else []

    def states() -> dict[str, str]:
        return dict(map(str.split, slurm_output("squeue", "-h", "--array", "-o", "%K %T").splitlines()))

    try:
        eventually(lambda: 2 in group_counts() or len(states()) < 2, "both tasks train")
        assert len(states()) == 2, [file.read_text() for file in tmp_path.glob("slurm-*.out")]
        assert f"{job} 1" in slurm_output("squeue", "-h", "-o", "%A %K").splitlines()
        slurm_output("scancel", "--batch", "--signal=USR1", f"{job}_1")  # what --signal=B:USR1@120 sends
        eventually(lambda: states().get("1") == "PENDING", "the task is requeued")
        assert states()["0"] == "RUNNING"
        before = len(group_counts())
        eventually(lambda: len(group_counts()) > before, "the other task keeps training")
    finally:
        slurm_output("scancel", job)
        eventually(lambda: not states(), "the array ends")


@pytest.mark.usefixtures("slurm")
def test_an_array_whose_jobs_are_preempted_finishes_the_run(tmp_path: Path) -> None:
    """Preempt one of three jobs at a random time, ten times over, and then all three at once."""
    job = submit(tmp_path, tasks=3, steps=STEPS)
    run, rng = tmp_path / "runs" / job, random.Random(5)

    def requeue(*numbers: int) -> None:
        """Requeue jobs as preemption does, but skip Slurm's two-minute restart delay."""
        for number in numbers:
            slurm_output("scontrol", "requeue", f"{job}_{number}")
        for number in numbers:
            eventually(lambda number=number: state(number) != "COMPLETING", "it has ended")
            slurm_output("scontrol", "update", f"jobid={job}_{number}", START_SOON)

    def state(number: int) -> str:
        return slurm_output("squeue", "-h", "-o", "%T", "-j", f"{job}_{number}").strip()

    eventually(lambda: run.exists() and checkpoint_files.checkpoint_steps(run), "it trains")
    for _ in range(10):
        time.sleep(rng.uniform(0.5, 4.0))  # the exact time doesn't matter
        requeue(rng.randrange(3))
    requeue(0, 1, 2)
    eventually(lambda: not slurm_output("squeue", "-h"), "all jobs end by themselves")
    same_bits(run, script_reference(4, training__steps=STEPS))


@pytest.mark.usefixtures("slurm")
def test_a_group_of_two_tasks_is_requeued_at_the_time_limit_of_one(tmp_path: Path) -> None:
    """Run deploy/slurm.sh, without `--exclusive` because the cluster has one node."""
    (tmp_path / "job.sh").write_text((ROOT / "deploy/slurm.sh").read_text().replace("#SBATCH --exclusive\n", ""))
    run, tiny = (
        tmp_path / "run",
        settings(training__steps=40, training__min_unit_ms=50, fault_tolerance__interface="lo"),
    )
    command = ["sbatch", "--parsable", "--array=0-1", "job.sh", f"--run-dir={run}", "--groups=1", "--nodes-per-group=2"]
    job = subprocess.run([*command, *tiny], cwd=tmp_path, capture_output=True, text=True, check=True).stdout.strip()

    def states() -> list[str]:
        return slurm_output("squeue", "-h", "--array", "-o", "%T").split()

    try:
        eventually(lambda: run.exists() and last_commit(run), "the group trains")
        slurm_output("scancel", "--batch", "--signal=USR1", f"{job}_1")
        eventually(lambda: states() == ["PENDING"] * 2, "both tasks are requeued")
        assert checkpoint_files.newest_step(run) == last_commit(run) < 40
        for number in (0, 1):
            slurm_output("scontrol", "update", f"jobid={job}_{number}", START_SOON)
        eventually(lambda: not states(), "the array ends by itself")
    finally:
        slurm_output("scancel", job)
    same_bits(run, reference(2, training__steps=40))


@pytest.mark.usefixtures("slurm")
def test_an_unchanged_script_on_two_tasks_loses_no_step_to_a_preemption(tmp_path: Path) -> None:
    """Slurm signals all processes of the task that has rank 0. The other task waits until that is back."""
    (tmp_path / "job.sh").write_text((ROOT / "deploy/slurm.sh").read_text().replace("#SBATCH --exclusive\n", ""))
    pauses = tmp_path / "pauses"
    pauses.mkdir()
    (pauses / "10").touch()
    command = ["sbatch", "--parsable", "--array=0-1", f"--export=ALL,PAUSES={pauses}", "job.sh", str(DDP_SCRIPT)]
    command += ["--run-dir=run", "--nnodes=2", "--nproc-per-node=1", "--page=off", "--fault_tolerance.interface=lo"]
    job = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=True).stdout.strip()

    def output(task: int) -> str:
        return (tmp_path / f"slurm-{job}_{task}.out").read_text()

    def states() -> list[str]:
        return slurm_output("squeue", "-h", "--array", "-o", "%T").split()

    try:
        eventually(lambda: pauses.stat().st_mtime == 10, "the script pauses")
        first = 0 if "this host runs rank 0" in output(0) else 1
        slurm_output("scontrol", "requeue", f"{job}_{first}")
        eventually(lambda: "SIGTERM: " in output(first), "the launcher has the notice")
        (pauses / "10").unlink()
        eventually(lambda: "PENDING" in states(), "the task is requeued")
        eventually(lambda: "COMPLETING" not in states(), "it has ended")
        for task in (0, 1):
            slurm_output("scontrol", "update", f"jobid={job}_{task}", START_SOON)
        eventually(lambda: not states(), "the array ends by itself")
    finally:
        slurm_output("scancel", job)
    assert "resumed from step 10" in output(0) + output(1), output(0) + output(1)
    assert files_in(tmp_path) == plain_files(tmp_path / "plain")
