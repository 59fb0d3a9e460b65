"""A slow or unreachable group delays the others only briefly."""

import time
from pathlib import Path
from typing import Any

import pytest
from cases import in_full
from hosts import ip
from runs import Shell, TrainerLaunch, eventually, groups_of, reference, same_bits, settings
from sim.faults import crash, cut
from sim.replica import SimReplica
from sim.replica_io import SimCoroutine
from sim.runner import first_violation, simulate
from sim.semisync import SemiSyncReplica
from sim.world import World

from outlast.core.events import EventTail
from tests.extended.faults.test_partitions import LIGHTHOUSE, Star

CALM: dict[str, Any] = {
    "fault_p": 0.0,
    "loss_p": 0.0,
    "transport_p": 0.0,
    "microbatch_p": 0.0,
    "late_change_p": 0.0,
    "overflow_p": 0.0,
    "unfolded_p": 0.0,
    "classic_groups": frozenset(),
    "save_every": 0,
    "num_validation_microbatches": 0,
    "min_groups": 1,
    "num_microbatches": 6,
    "microbatch_s": 0.1,
    "speed": (1.0,) * 3,
}
"""Simulator settings without random faults, in which a step takes a few tenths of a second."""


class OneDies(World):
    """Crashes one group after all have started."""

    def run(self) -> None:
        self.after(30.0, lambda: crash(self, self.alive[0]))
        super().run()


class NoWarmUp(SimReplica):
    """Joins the quorum without warming up."""

    def warm_up(self) -> SimCoroutine:
        yield 0.0


SLOW_WARM_UP: dict[str, Any] = {**CALM, "groups": 3, "steps": 150, "first_s": 20.0, "pause_s": 2.0, "world": OneDies}


def test_no_group_waits_for_the_warm_up_of_a_restarted_one() -> None:
    found = first_violation(range(5), **SLOW_WARM_UP)
    assert found is None, f"seed {found.seed}: {found.violation}"


def test_the_simulator_detects_a_group_that_joins_without_warming_up() -> None:
    found = first_violation(range(3), replica_type=NoWarmUp, **SLOW_WARM_UP)
    assert found and found.violation and found.violation.kind == "pause"


class CutInTwo(World):
    """Cuts the link between the first two groups. Both still reach all others."""

    def run(self) -> None:
        self.after(5.0, lambda: cut(self, self.alive[0], self.alive[1], 1e6))
        super().run()


@pytest.mark.parametrize(("groups", "pause_s"), [(2, 3.0), *in_full((3, 3.5))])
@pytest.mark.parametrize("replica_type", [SimReplica, *in_full(SemiSyncReplica)])
def test_one_of_two_mutually_unreachable_groups_continues(
    replica_type: type[SimReplica], groups: int, pause_s: float
) -> None:
    options = {
        **CALM,
        "groups": groups,
        "steps": 100,
        "pause_s": pause_s,
        "world": CutInTwo,
        "replica_type": replica_type,
    }
    for seed in range(10):
        result = simulate(seed, **options)
        assert result.violation is None, f"seed {seed}: {result.violation}"


def test_other_groups_train_while_one_warms_up(tmp_path: Path) -> None:
    """After a kill, the group warms up with one training and one validation microbatch."""
    overrides: dict[str, Any] = {"job__trainer": "slow_to_begin:SlowToBegin", "training__steps": 24}
    overrides |= {"validation__enable": "true", "validation__interval": 4, "validation__samples": 3}
    run = TrainerLaunch(tmp_path / "run", 3, "kill g1 at step 5", held=True, **overrides)
    run.wait_ready(0, 1, 2)
    run.wait_step(5)
    for number in (1, 2):
        eventually(run.run_dir.with_suffix(f".warm-up{number}").exists, "g1 is in a slow microbatch")
        run.wait_step(run.step() + 5)
    run.wait_ready(0, 1, 2)
    run.same_bits(**overrides)
    assert [e["group"] for e in run.events("died") if e["code"]] == [1], "it wasn't restarted for being slow"
    back = run.events("heal")[-1]["t"]
    assert any(groups_of(e) == {0, 1, 2} and e["t"] > back for e in run.events("commit")), "it rejoins eventually"


@pytest.mark.timing  # a late heartbeat or rendezvous adds a retry with another cause
def test_two_mutually_unreachable_groups_keep_one_history(tmp_path: Path) -> None:
    """Each group is on a separate host, and both always reach the lighthouse."""
    star = Star()
    with star.made():
        env = {"OUTLAST_TOKEN": "secret", "TORCHFT_LIGHTHOUSE": f"http://10.0.{LIGHTHOUSE}.2:29510"}
        bind = f"outlast lighthouse --bind 10.0.{LIGHTHOUSE}.2:29510 --heartbeat-timeout-ms 500 --require-token"
        Shell(tmp_path / "lighthouse.out", bind, tmp_path, env, star.names[LIGHTHOUSE])
        run_dir, groups = tmp_path / "run", list[Shell]()
        for n in range(2):
            args = settings(job__run_dir=run_dir, training__steps=30, training__min_unit_ms=200)
            args += ["--fault_tolerance.enable", "--fault_tolerance.interface=eth1", "--fault_tolerance.group_size=2"]
            line = f"outlast train {' '.join(args)} --fault_tolerance.replica_id={n}"
            groups.append(Shell(tmp_path / f"g{n}.out", line, tmp_path, env, star.names[n]))
        tail, events = EventTail(run_dir), list[dict[str, Any]]()

        def committed_by(count: int, since: float) -> bool:
            events.extend(tail.read() if (run_dir / "events").exists() else [])
            return any(e["kind"] == "commit" and len(e["by"]) == count and e["t"] > since for e in events)

        eventually(lambda: committed_by(2, 0.0), "the first step of both")
        rules = [("from", f"10.0.{a}.2", "to", f"10.0.{1 - a}.2", "blackhole") for a in range(2)]
        since = time.time()
        for rule in rules:
            ip("-n", star.router, "rule", "add", *rule)
        eventually(lambda: committed_by(1, since), "one group commits alone")
        for rule in rules:
            ip("-n", star.router, "rule", "del", *rule)
        since = time.time()
        eventually(lambda: committed_by(2, since), "both groups commit")
        assert [g.end() for g in groups] == [0, 0], "".join(g.output() for g in groups)
        same_bits(run_dir, reference(training__steps=30))
        assert {e["cause"] for e in events if e["kind"] == "retry"} == {"another group stopped responding"}
