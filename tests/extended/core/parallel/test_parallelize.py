"""Tests that sharding, recomputation and compilation preserve results, and of resuming with another layout."""

import json
import os
import shutil
import signal
import time
from pathlib import Path
from typing import Any

import pytest
import torch
from paths import PROGRAMS_DIR
from runs import Process, TrainerLaunch, reference, scratch

from outlast.trainer.commands.sample import RunModel

LOCAL_BATCH = {1: 6, 2: 3, 3: 2}
"""Number of ranks -> sequences per rank, for microbatches of six sequences."""


def probe(out: Path, ranks: int) -> Process:
    """Start `ranks_probe.py` on the given number of ranks."""
    torchrun = [f"--nproc-per-node={ranks}", "--rdzv-backend=c10d", "--rdzv-endpoint=localhost:0"]
    torchrun += ["--local-addr=127.0.0.1", str(PROGRAMS_DIR / "ranks_probe.py")]
    args = [out, out.with_suffix(".run"), str(LOCAL_BATCH[ranks])]
    env = {"OMP_NUM_THREADS": "1"}
    return Process(out.with_suffix(".out"), *torchrun, *args, env=env, module="torch.distributed.run")


@pytest.fixture(scope="module")
def results(tmp_path_factory: pytest.TempPathFactory) -> dict[int, dict[str, Any]]:
    """Return the measurements of `ranks_probe.py` by number of ranks."""
    directory = tmp_path_factory.mktemp("probe")
    processes = {ranks: probe(directory / f"{ranks}.json", ranks) for ranks in LOCAL_BATCH}
    for process in processes.values():
        assert process.end() == 0, process.output()[-4000:]
    return {
        ranks: json.loads((directory / f"{ranks}.json").read_text())
        | {"grads": torch.load(directory / f"{ranks}.pt", weights_only=True)}
        for ranks in LOCAL_BATCH
    }


@pytest.mark.parametrize("ranks", [2, 3])
def test_sharded_model_has_the_same_initial_weights(ranks: int, results: dict[int, dict[str, Any]]) -> None:
    assert not any(results[1]["sharded"])
    assert all(results[ranks]["sharded"])
    assert results[ranks]["weights"] == results[1]["weights"]


@pytest.mark.skipif(torch.__version__ < (2, 13), reason="older releases, such as 2.9, don't name these threads")
def test_gloo_threads_use_batch_scheduling(results: dict[int, dict[str, Any]]) -> None:
    assert set(results[2]["policies"]) == {os.SCHED_BATCH}


def test_keeping_blocks_gathered_does_not_change_results(results: dict[int, dict[str, Any]]) -> None:
    assert results[2]["gathers"] == 1
    assert results[2]["kept 0"] == results[2]["kept 1"] == results[2]["kept 64"]


def test_ranks_all_gather_short_and_long_values(results: dict[int, dict[str, Any]]) -> None:
    assert results[2]["texts"] == [["", "x" * length] for length in (0, 246, 247, 5000)]


def test_checkpoint_that_stalls_on_one_rank_does_not_break_the_next(results: dict[int, dict[str, Any]]) -> None:
    assert results[2]["saved"] == [2]


def test_all_ranks_learn_that_a_host_can_not_write_a_checkpoint(results: dict[int, dict[str, Any]]) -> None:
    assert [error.partition("written: ")[2] for error in results[2]["unwritable"]] == ["rank 1: Not a directory"] * 2


@pytest.mark.parametrize("ranks", [2, 3])
def test_muon_is_bitwise_identical_on_any_number_of_ranks(ranks: int, results: dict[int, dict[str, Any]]) -> None:
    assert results[ranks]["muon"] == results[1]["muon"]


@pytest.mark.parametrize("ranks", [2, 3])
def test_microbatch_gradient_is_the_sum_over_its_ranks(ranks: int, results: dict[int, dict[str, Any]]) -> None:
    sharded, one = results[ranks]["grads"], results[1]["grads"]
    assert one.norm() > 1
    assert torch.dist(sharded, one) < 1e-5 * one.norm()


@pytest.mark.parametrize("ranks", [1, 2, 3])
@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_recomputation_and_microbatch_order_do_not_change_results(
    ranks: int, dtype: str, results: dict[int, dict[str, Any]]
) -> None:
    by_mode = {k: v for k, v in results[ranks]["trained"].items() if k.startswith(dtype)}
    assert len(by_mode) == 4
    assert len({digest for digest, _ in by_mode.values()}) == 1, by_mode


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_number_of_ranks_affects_only_rounding(dtype: str, results: dict[int, dict[str, Any]]) -> None:
    squares = {ranks: result["trained"][f"{dtype} none"][1] for ranks, result in results.items()}
    near = pytest.approx(squares[1], rel=1e-6 if dtype == "float32" else 1e-4)
    assert squares[2] == near and squares[3] == near
    types = {results[2]["trained"][f"{d} none"][0] for d in ("float32", "bfloat16")}
    assert len(types) == 2, "bfloat16 makes a difference"


# Real runs -----------------------------------------------------------------------------------------


@pytest.mark.timing  # on a busy machine, compiling may take longer than a run is given
def test_all_features_together_survive_a_kill(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # All processes share one compilation cache, and the run waits for the killed group.
    monkeypatch.setenv("TORCHINDUCTOR_CACHE_DIR", str(scratch() / "inductor"))
    settings: dict[str, Any] = {
        "compile__enable": "true",
        "activation_checkpoint__mode": "selective",
        "training__mixed_precision_param": "bfloat16",
        "training__accumulation": "exact",
        "training__steps": 60,
    }
    reference(2, **settings)
    run = TrainerLaunch(
        tmp_path / "run", 2, ranks=2, fault_tolerance__min_replica_size=2, training__min_unit_ms=100, **settings
    )
    run.wait_step(5)
    first = next(e for e in run.events("spawn") if e["group"] == 1)
    os.kill(first["pids"][1], signal.SIGKILL)
    run.wait_back(1, first["pid"])
    run.same_bits(**settings)
    assert {e["group"] for e in run.events("died") if e["code"] == -signal.SIGKILL} == {1}


def test_a_killed_rank_takes_muons_state_from_its_peer(tmp_path: Path) -> None:
    """One rank orthogonalizes each matrix for both, and healing transfers the momentum."""
    settings: dict[str, Any] = {"optimizer__name": "Muon", "training__steps": 12}
    both: dict[str, Any] = {"fault_tolerance__min_replica_size": 2}  # the run waits for the killed group to rejoin
    run = TrainerLaunch(tmp_path / "run", 2, ranks=2, **both, training__min_unit_ms=100, **settings)
    run.wait_step(3)
    first = next(e for e in run.events("spawn") if e["group"] == 1)
    os.kill(first["pids"][1], signal.SIGKILL)
    run.wait_back(1, first["pid"])
    run.same_bits(**settings)
    assert [e["group"] for e in run.events("heal")] == [1]


def test_run_resumes_with_other_numbers_of_groups_and_ranks(tmp_path: Path) -> None:
    trajectory: dict[str, Any] = {"training__steps": 16}
    expected = reference(2, **trajectory)

    def train_briefly(run_dir: Path, groups: int) -> None:
        """Train a few steps with the given number of two-rank groups."""
        before = time.time()
        run = TrainerLaunch(run_dir, groups, ranks=2, training__min_unit_ms=200, **trajectory)
        run.wait_commits(0, 3, after=before)
        os.kill(run.pid, signal.SIGTERM)
        run.end_in_order(143)

    train_briefly(tmp_path / "run", 3)
    train_briefly(tmp_path / "run", 2)
    shutil.copytree(tmp_path / "run", tmp_path / "single")
    single = TrainerLaunch(tmp_path / "single", 3, **trajectory)
    single.end_in_order()
    run = TrainerLaunch(tmp_path / "run", 1, ranks=2, **trajectory)
    run.same_bits(**trajectory)

    by_step = [{e["step"]: e for e in launch.events("commit")} for launch in (run, single)]
    assert by_step[0].keys() == by_step[1].keys() == set(range(1, expected.steps + 1))
    for a, b in zip(*(map(commits.get, sorted(commits)) for commits in by_step), strict=True):
        assert a and b and (a["data"], a["tokens"]) == (b["data"], b["tokens"])
        assert a["loss"] == pytest.approx(b["loss"], rel=1e-4)
    assert RunModel(tmp_path / "run").complete("1 squared", 4), "the shards are read as one model"
    assert by_step[1][expected.steps]["units"] == 2 * by_step[0][expected.steps]["units"] == 6
