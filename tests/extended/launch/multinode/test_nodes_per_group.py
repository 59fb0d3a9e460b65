"""`outlast launch --nodes-per-group`: replica groups that span hosts, which are simulated by network namespaces."""

import json
import os
import re
import signal
import subprocess
from typing import Any

import pytest
from cases import in_full
from forked import EXACT, outlast
from paths import PROGRAMS_DIR
from runs import Shell

from outlast.audit import audit
from outlast.core.events import read_events
from outlast.core.run_dir import checkpoint_files
from tests.system.launch.multinode.test_nodes_per_group import STEPS, Hosts
from tests.system.launch.multinode.test_nodes_per_group import hosts as hosts

GATED: dict[str, Any] = {"training__steps": STEPS, "training__min_unit_ms": 60, "fault_tolerance__min_replica_size": 2}
"""Settings for a run that can't finish while a group is missing."""


@pytest.mark.parametrize(("dead", "is_late"), [(3, False), *in_full((0, True))])
def test_a_spare_takes_the_place_of_a_dead_host(hosts: Hosts, dead: int, is_late: bool) -> None:
    hosts.configure(**GATED)
    hosts.start(*range(4 if is_late else 5))
    hosts.wait_until_both_groups_train()
    if not is_late:
        listeners = subprocess.run(["ss", "-N", hosts.cluster.names[0], "-Hltn"], capture_output=True, text=True).stdout
        assert {line.split()[3].rpartition(":")[0] for line in listeners.splitlines()} == {"127.0.0.1", "10.0.0.1"}
    hosts.power_off(dead)
    if is_late:
        hosts.wait(lambda: "1 of the 2 that a group needs" in hosts.output(), "its partner says that it waits")
        hosts.start(4)
    hosts.finish()
    assert "this host runs rank" in hosts.launchers[4].output() and hosts.events("heal")


def test_the_hosts_of_two_broken_groups_form_one(hosts: Hosts) -> None:
    hosts.configure(training__steps=STEPS, checkpoint__interval=2)
    limit = hosts.hold(8)
    hosts.start(0, 1, 2, 3)
    hosts.wait(lambda: checkpoint_files.checkpoint_steps(hosts.run_dir), "a checkpoint is written")
    for number in (hosts.placed(0)[0], hosts.placed(1)[1]):
        hosts.power_off(number)
    limit.release()
    hosts.finish()
    assert len(hosts.events("spawn")) == 3


@pytest.mark.timing  # both faults must come before the last step, and no slow host may be taken for lost
def test_a_killed_rank_and_a_disconnected_host_restart_only_their_group(hosts: Hosts) -> None:
    hosts.configure(**GATED | {"training__steps": 40})
    hosts.start(0, 1, 2, 3)
    hosts.wait_until_both_groups_train()
    assert "hosts join and leave" in outlast("leave", hosts.run_dir, "g1").stderr
    assert outlast("kill", hosts.run_dir, "g1.1").returncode == 0
    hosts.wait(lambda: hosts.events("heal"), "the group heals")
    assert re.match(r"rank 1 on .*: killed by SIGKILL on purpose", hosts.events("died")[0]["reason"])
    hosts.wait_until_both_groups_train()
    number = hosts.placed(1)[1]
    hosts.cluster.plug(number, "down")  # it still writes to the run directory
    hosts.wait(lambda: "are free; cannot reach" in hosts.output(), "the group's hosts say that they are cut off")
    hosts.cluster.plug(number, "up")
    hosts.finish(40)
    assert not hosts.events("lost") and [e["group"] for e in hosts.events("spawn")].count(0) == 1


def test_a_stopped_host_is_replaced_and_a_stopped_run_dismisses_its_last_host(hosts: Hosts) -> None:
    hosts.configure(groups=1, training__steps=40, training__min_unit_ms=100)
    hosts.start(0, 1, 2)
    for number in (0, 1):
        known = len(hosts.events("commit"))
        hosts.wait(lambda known=known: len(hosts.events("commit")) > known, "the group trains")
        os.kill(hosts.launchers[number].pid, signal.SIGTERM)
        assert hosts.launchers[number].end() == 143, hosts.output()
    hosts.end(143)
    assert checkpoint_files.newest_step(hosts.run_dir) == hosts.events("commit")[-1]["step"]
    command = re.findall(r"to resume: (.*)", hosts.output())[-1]
    for number in (0, 1):
        out, machine = hosts.directory / f"resumed{number}.out", hosts.cluster.names[number]
        hosts.launchers[number] = Shell(out, command, hosts.directory, {}, machine)
    del hosts.launchers[2]
    hosts.finish(40)


def test_a_module_gets_the_variables_of_torchrun_and_survives_a_crash(hosts: Hosts) -> None:
    """Compare two ranks on each of two hosts with `torchrun --nnodes 2`."""
    names = ["RANK", "LOCAL_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE", "GROUP_RANK", "GROUP_WORLD_SIZE", "ROLE_RANK"]
    (hosts.directory / "program.py").write_text(
        "import json, os, runpy, sys\n"
        f"values = [os.environ[name] for name in {[*names, 'MASTER_ADDR']}]\n"
        "open(f'{sys.argv[2]}.{values[0]}.json', 'w').write(json.dumps(values))\n"
        f"runpy.run_path({str(PROGRAMS_DIR / 'own_ranks.py')!r})\n"
    )
    hosts.configure("-m program", groups=1, args=f"--ranks-per-group 4 {' '.join(EXACT)} -- sharded ours 'fails once'")
    hosts.start(0, 1)
    assert [x.end() for x in hosts.launchers.values()] == [0, 0], hosts.output()
    assert "the disk is briefly unavailable" in hosts.events("died")[0]["reason"]
    torchrun = "python -m torch.distributed.run --nnodes 2 --nproc-per-node 2 --master-addr 10.0.0.1 --node-rank"
    agents = [
        Shell(
            hosts.directory / f"agent{number}.out",
            f"{torchrun} {number} program.py sharded theirs",
            hosts.directory,
            {"GLOO_SOCKET_IFNAME": "eth1"},
            hosts.cluster.names[number],
        )
        for number in (0, 1)
    ]
    assert [agent.end() for agent in agents] == [0, 0], [agent.output() for agent in agents]
    for rank in range(4):
        ours, theirs = (json.loads((hosts.directory / f"{x}.{rank}.json").read_text()) for x in ("ours", "theirs"))
        assert ours == theirs
    launched, plain = (audit(read_events(hosts.directory / name)) for name in ("run", "theirs"))
    assert launched.finished and launched.final_digest == plain.final_digest


@pytest.mark.timing  # only the microbatch that hangs may exceed the timeout of 5 s
def test_a_rank_that_hangs_on_the_second_host_restarts_its_group(hosts: Hosts) -> None:
    (hosts.directory / "hanging.py").write_text(
        "import pathlib, time\n"
        "from outlast.trainer import Trainer\n"
        "class Hangs(Trainer):\n"
        "    def batch(self, samples):\n"
        "        if self.ranks.rank == 1 and self.step == 3 and not pathlib.Path('hung').exists():\n"
        "            pathlib.Path('hung').touch()\n"
        "            time.sleep(1e6)\n"
        "        return super().batch(samples)\n"
    )
    timeout: dict[str, Any] = {"fault_tolerance__microbatch_timeout_ms": 5000}
    hosts.configure(groups=1, job__trainer="hanging:Hangs", training__steps=6, checkpoint__interval=2, **timeout)
    hosts.start(0, 1)
    hosts.end()
    assert audit(read_events(hosts.run_dir)).finished and len(hosts.events("spawn")) == 2
    assert "killed by SIGKILL" in hosts.events("died")[0]["reason"] and any((hosts.run_dir / "hangs").iterdir())


def test_a_tensor_parallel_script_survives_the_loss_of_a_host(hosts: Hosts, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("STEPS", "16")
    program, case = f"{PROGRAMS_DIR / 'mesh_loop.py'}", "tp2-noisy"
    hosts.configure(program, args=f"--fault_tolerance.min_replica_size=2 -- {case}")
    limit = hosts.hold(14)
    hosts.start(0, 1, 2, 3)
    hosts.wait(lambda: checkpoint_files.checkpoint_steps(hosts.run_dir), "a checkpoint is written")
    hosts.power_off(hosts.placed(1)[1])
    limit.release()
    hosts.start(4)  # it reads the checkpoint's config, which has another host's addresses
    hosts.end()
    command = f"outlast launch {program} --run-dir one-host --groups 1 --ranks-per-group 2 --page off -- {case}"
    assert Shell(hosts.directory / "one-host.out", command, hosts.directory).end() == 0
    spanning, undisturbed = (audit(read_events(hosts.directory / name)) for name in ("run", "one-host"))
    assert not spanning.broken
    assert spanning.final_digest and spanning.final_digest == undisturbed.final_digest
    assert "this host runs rank" in hosts.launchers[4].output()


def test_a_paused_launcher_rejoins_and_a_run_resumes_after_all_hosts_were_killed(hosts: Hosts) -> None:
    hosts.configure(groups=1, training__steps=STEPS, training__min_unit_ms=200, checkpoint__interval=2)
    hosts.start(0, 1)
    hosts.wait(lambda: hosts.events("commit"), "the group trains")
    os.kill(hosts.launchers[1].pid, signal.SIGSTOP)
    hosts.wait(lambda: hosts.events("died"), "the host is taken for lost")
    os.kill(hosts.launchers[1].pid, signal.SIGCONT)
    hosts.wait(lambda: len(hosts.events("spawn")) == 2, "the host rejoins")
    for number in (0, 1):
        hosts.power_off(number)
    hosts.start(2, 3)
    hosts.finish()
    assert len([e for e in hosts.events("died") if e["code"]]) == 1, "the killed launch is no incident of the new one"


def test_another_layout_is_rejected_and_a_broken_script_ends_all_hosts(hosts: Hosts) -> None:
    (hosts.directory / "broken.py").write_text("raise ValueError('a typo')\n")
    hosts.configure("broken.py", groups=1)
    hosts.start(0)
    hosts.wait(lambda: "must be on a file system they share" in hosts.output(), "the host says where it looks")
    command = "outlast launch broken.py --run-dir run --groups 3 --nodes-per-group 2"
    rejected = Shell(hosts.directory / "rejected.out", command, hosts.directory, {}, hosts.cluster.names[1])
    assert "run the same command on every host" in rejected.refusal()
    hosts.start(2)
    assert [x.end() for x in hosts.launchers.values()] == [1, 1], hosts.output()
    assert all("ValueError: a typo" in x.output() for x in hosts.launchers.values())
