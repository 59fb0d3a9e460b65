"""A slow microbatch isn't mistaken for a hang, and a run gets past it however long it takes."""

import os
import re
import signal
import time
from pathlib import Path
from typing import Any

import pytest
import torch
from cases import in_full
from forked import EXACT, start_function
from hypothesis import given
from hypothesis import strategies as st
from runs import Launch, Process, TrainerLaunch, eventually, reference, same_bits, settings

from outlast.config.timeouts import Timeouts
from outlast.core.parallel import Ranks
from outlast.core.parallel.collectives import DirectAllGather
from outlast.core.replication.lighthouse.hang_limits import (
    SETTING,
)
from outlast.launch.helpers.lighthouse import free_port
from outlast.launch.replicas.restart_policy import MAX_FAILURES
from outlast.trainer.config import FaultTolerance
from outlast.utils.processes.rank_env import RankEnv
from tests.system.faults.test_slow_microbatch import PEERS, Peer, killed_at

# The decision --------------------------------------------------------------------------------------


@given(st.floats(1, 2000), st.data())
def test_a_microbatch_of_any_length_ends_after_logarithmically_many_kills(duration_s: float, data: Any) -> None:
    kills, killed_after_s = 0, 0
    while at := killed_at(duration_s, data.draw(PEERS), killed_after_s):
        kills, killed_after_s = kills + 1, at
        assert 11 * 2 ** (kills - 1) < duration_s


@given(PEERS, st.integers(2, 1200))
def test_a_configured_timeout_holds_whatever_the_peers_do(peer: Peer, timeout_s: int) -> None:
    timeouts = Timeouts.from_config(FaultTolerance(microbatch_timeout_ms=1000 * timeout_s))
    assert killed_at(1e6, peer, timeouts=timeouts) == timeout_s + 1


# Real processes ------------------------------------------------------------------------------------


SLOW: dict[str, Any] = {"job__trainer": "hangs:SlowSample", "training__steps": 8}
SEMI_SYNC: dict[str, Any] = {"fault_tolerance__semi_sync_method": "diloco", "fault_tolerance__sync_steps": 2}


def kills(run: TrainerLaunch) -> list[int]:
    return [e["group"] for e in run.events("died") if e["code"] == -signal.SIGKILL]


@pytest.mark.parametrize(
    ("groups", "ranks", "sample", "mode"),
    [
        pytest.param(1, 1, 30, {}, id="only group"),
        *in_full(
            pytest.param(1, 1, 0, {}, id="first microbatch"),
            pytest.param(1, 2, 31, {}, id="one of two ranks"),
            pytest.param(2, 1, 30, {}, id="every group"),
            pytest.param(2, 1, 30, SEMI_SYNC, id="semi-sync"),
        ),
    ],
)
def test_a_run_gets_past_a_microbatch_that_exceeds_the_timeout(
    tmp_path: Path, groups: int, ranks: int, sample: int, mode: dict[str, Any]
) -> None:
    (tmp_path / "run.slow").write_text(f"{sample} 3")
    run = TrainerLaunch(
        tmp_path / "run",
        groups,
        ranks=ranks,
        **SLOW,
        **mode,
        checkpoint__interval=2,
        fault_tolerance__microbatch_timeout_ms=2000,
    )
    if mode:
        run.end_in_order()
    else:
        run.same_bits(**SLOW)
    assert kills(run) and f"If microbatches can take this long, raise {SETTING}" in run.output()


@pytest.mark.parametrize("min_groups", [1, *in_full(2)])
@pytest.mark.timing
def test_no_group_is_killed_for_a_microbatch_that_is_slow_in_all(tmp_path: Path, min_groups: int) -> None:
    """The peer takes the microbatch over and is still in it when the first group commits, or else it has to wait."""
    (tmp_path / "run.slow").write_text("90 8")
    overrides = SLOW | {"training__steps": 30}
    timing: dict[str, Any] = {"training__min_unit_ms": 30, "fault_tolerance__process_group_timeout_ms": 3000}
    run = TrainerLaunch(tmp_path / "run", 2, **overrides, **timing, fault_tolerance__min_replica_size=min_groups)
    run.same_bits(**overrides)
    assert not kills(run)


@pytest.mark.timing
def test_a_group_that_recompiles_in_each_incarnation_is_killed_only_once(tmp_path: Path) -> None:
    timing: dict[str, Any] = {"training__min_unit_ms": 30, "fault_tolerance__process_group_timeout_ms": 2500}
    run = TrainerLaunch(tmp_path / "run", 2, job__trainer="hangs:Recompiles", training__steps=100_000, **timing)
    (died, *_) = eventually(lambda: run.events("died"), "the kill")
    run.wait_commits(1, 15, after=died["t"])
    assert kills(run) == [1] and "while another group took over its work" in run.output()


@pytest.mark.timing
def test_groups_that_start_together_wait_for_a_slow_first_microbatch(tmp_path: Path) -> None:
    trajectory: dict[str, Any] = {"training__steps": 3, "script__microbatches": 1}
    run = Launch(tmp_path / "run", 2, **trajectory, script__stall_step=1, script__stall_s=1.5)
    run.same_bits(**trajectory)
    assert not run.events("retry", "heal")


RECOMPILES = """
import os, sys, time, torch, torch.distributed as dist, outlast

def backend(graph, inputs):
    time.sleep(float(sys.argv[1]))
    return graph.forward

os.chdir(os.path.dirname(__file__))
torch.compile(lambda x: x - 1, backend="eager")(torch.ones(1))
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
with outlast.run("run", model, optimizer, steps=100_000, microbatches=1) as run:
    for step in run:
        for _ in step:
            if os.environ["OUTLAST_GROUP"] == "1" and run.step > 10 and not os.path.exists("begun"):
                dist.barrier()
                if dist.get_rank() == 1:
                    open("begun", "w").close()
                    torch.compile(lambda x: x + 1, backend=backend)(torch.ones(1))
                    time.sleep(float(sys.argv[2]))
                    open("ended", "w").close()
                dist.barrier()  # as in FSDP2, the other rank waits within its microbatch
            time.sleep(0.03)
            model(torch.ones(4)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        if run.step == 8:
            torch.compiler.reset()  # which removes Dynamo's callbacks
"""


@pytest.mark.timing
@pytest.mark.parametrize(
    "hangs", [pytest.param(False, id="compiles"), *in_full(pytest.param(True, id="compiles and hangs"))]
)
def test_no_rank_is_killed_while_one_compiles(tmp_path: Path, hangs: bool) -> None:
    (tmp_path / "train.py").write_text(RECOMPILES)
    flags = ["--groups=2", "--ranks-per-group=2", "--page=off", f"--run-dir={tmp_path}/run", "--data-parallel=4"]
    flags += ["--fault_tolerance.process_group_timeout_ms=3000", "--", *(("2", "3600") if hangs else ("12", "0"))]
    launch = Process(tmp_path / "out", "launch", tmp_path / "train.py", *flags)
    eventually(lambda: (tmp_path / "ended").exists() or (tmp_path / "run/hangs").exists(), "an outcome")
    assert (tmp_path / "run/hangs").exists() == hangs, launch.output()


def test_the_limit_grows_across_torchrun_restarts(tmp_path: Path) -> None:
    (tmp_path / "run.slow").write_text("31 3")
    address = f"127.0.0.1:{free_port()}"
    Process(tmp_path / "lighthouse.out", "lighthouse", f"--bind={address}", "--http=none", f"--state={tmp_path}/db")
    args = settings(**SLOW, job__run_dir=tmp_path / "run", checkpoint__interval=2, fault_tolerance__group_size=1)
    args += ["--fault_tolerance.enable", f"--fault_tolerance.lighthouse=http://{address}", f"--{SETTING}=2000"]
    torchrun = ["--nproc-per-node=2", "--max-restarts=3", "-m", "outlast.train"]
    group = Process(tmp_path / "g0.out", *torchrun, *args, module="outlast.torchrun")
    assert group.end() == 0, group.output()
    assert "killed as hung" in group.output()
    same_bits(tmp_path / "run", reference(2, **SLOW))


HANGS_AT_FIRST = """
import pathlib, shutil, sys, time, torch, outlast

shutil.rmtree("{directory}/run/hangs", ignore_errors=True)  # keeps the limit, and so the test, short
starts = pathlib.Path("{directory}/starts")
with starts.open("a") as file:
    file.write("x")
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
with outlast.run("{directory}/run", model, optimizer, steps=2, microbatches=1) as run:
    for step in run:
        for unit in step:
            time.sleep(1e6 if len(starts.read_text()) <= {hangs} else 0)
            unit.backward(model(torch.ones(1)).sum(), 1)
        optimizer.step()
"""


def test_launch_keeps_restarting_a_script_that_times_out_in_its_first_microbatch(tmp_path: Path) -> None:
    (tmp_path / "starts").touch()
    (tmp_path / "train.py").write_text(HANGS_AT_FIRST.format(directory=tmp_path, hangs=MAX_FAILURES))
    args = ["--groups=1", "--page=off", f"--run-dir={tmp_path}/run", f"--{SETTING}=1000"]
    launch = Process(tmp_path / "out", "launch", tmp_path / "train.py", *args)
    assert launch.end() == 0, launch.output()
    assert launch.output().count("killed as hung") >= MAX_FAILURES


HANGS_ONCE = """
import contextlib, os, time, torch, outlast
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
with outlast.run("run", model, optimizer, steps=100_000, microbatches=2) as run:
    for step in run:
        for _ in step:
            with contextlib.suppress(FileExistsError):
                os.mkdir(__file__ + ".hung")
                time.sleep(3600)
            time.sleep(0.1)
            model(torch.ones(4)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
"""


def test_a_group_that_hangs_in_its_first_microbatch_is_named_with_a_remedy_that_works(tmp_path: Path) -> None:
    (script := tmp_path / "train.py").write_text(HANGS_ONCE)
    launch = Process(
        tmp_path / "out", "launch", script, "--groups=2", *EXACT, "--page=off", f"--run-dir={tmp_path}/run"
    )
    eventually(lambda: "outlast kill RUN" in launch.output(), "a warning")
    before, _, after = launch.output().partition("outlast kill RUN ")
    assert before.rpartition("groups ")[2].startswith("1/2")
    assert Process(tmp_path / "kill.out", "kill", tmp_path / "run", after[:2]).end() == 0
    eventually(lambda: re.search("groups 2(/2| of)", launch.output()[len(before) :]), "both groups train")


def waits_for_a_slow_rank(rank: int, port: int, directory: str) -> None:
    rendezvous = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port)}
    os.environ |= {"RANK": str(rank), "LOCAL_RANK": str(rank), "WORLD_SIZE": "2", **rendezvous}
    Path(directory, str(rank)).touch()
    eventually(Path(directory, str(1 - rank)).exists, "the other rank has started")
    ranks = Ranks(RankEnv.from_env(), wait_s=4.0)
    ranks.extend_timeout(100.0)
    time.sleep(5.0 * rank)
    assert ranks.all(rank) == [0, 1]
    time.sleep(5.0 * rank)
    assert ranks.mesh is not None
    gathered = torch.empty(2)
    DirectAllGather()(gathered, torch.tensor([float(rank)]), ranks.mesh.get_group()).wait()  # as FSDP does on CPUs
    assert gathered.tolist() == [0, 1]
    ranks.close()


def test_ranks_wait_for_each_other_beyond_their_initial_timeout(tmp_path: Path) -> None:
    port = free_port()
    ranks = [start_function(waits_for_a_slow_rank, rank, port, str(tmp_path)) for rank in range(2)]
    assert [rank.wait(120) for rank in ranks] == [0, 0]
