"""Smoke tests of the benchmarks that start real runs. They assert no speeds."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
from paths import ROOT

pytestmark = pytest.mark.only_in_full


def run_benchmark(name: str, *args: str) -> list[dict]:
    """Run a benchmark, and return its JSON lines."""
    command = [sys.executable, "-m", "bench", name, *args]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=300)
    if "run as root" in done.stderr:
        pytest.skip(done.stderr.strip())
    assert done.returncode == 0, done.stdout + done.stderr
    return [json.loads(line) for line in done.stdout.splitlines()]


@pytest.mark.timing
def test_the_link_benchmark_counts_the_bytes_of_equivalent_training() -> None:
    sizes = ["--microbatches=2", "--steps=4", "--layer-size=65536", "--compute-s=0.2"]
    variants = ["--variants", "ddp", "ddp-bf16", "data-parallel", "exact-deferred"]
    ddp, ddp_bf16, data_parallel, exact = run_benchmark("slow_link", *sizes, "--rtt-ms=5", *variants)
    assert ddp["bytes"] == pytest.approx(4, rel=0.05), "two ranks each send one float32 per parameter"
    assert ddp_bf16["matches_ddp"] and ddp_bf16["bytes"] == pytest.approx(2, rel=0.05)
    assert exact["matches_ddp"] and 0.3 < exact["bytes_ratio"] < 1.6
    assert data_parallel["equals_ddp"] and 0.3 < data_parallel["bytes_ratio"] < 1.05


def test_the_job_benchmark_counts_the_work_and_divides_the_whole_time() -> None:
    results = run_benchmark("job", "--jobs=tokens", "--hosts=2", "--scale=0.05", "--rounds=1")
    assert [result["variant"] for result in results] == ["ddp", "data-parallel", "one-share"]
    assert (results[0]["samples_read"], results[0]["batches_evaluated"]) == (3 * (64 + 16), 3 * 4)
    for result in results:
        phases = ("train_s", "evaluate_s", "switch_s", "end_s")
        assert sum(result[phase] for phase in phases) == pytest.approx(result["job_s"], abs=0.05)


def test_the_overhead_benchmark_measures_all_processes() -> None:
    (result,) = run_benchmark("overhead", "--groups=2", "--steps=5", "--microbatch-ms=20")
    assert result["groups"] == 2
    assert all(result[name][key] > 0 for name in ("ddp", "data_parallel", "exact") for key in ("overhead_ms", "cpu_ms"))


def test_the_missing_group_benchmark_runs_both_variants() -> None:
    results = run_benchmark("missing_group", "--groups=2", "--microbatches=1", "--microbatch-s=0.2")
    assert [result["variant"] for result in results] == ["data-parallel", "exact"]
    assert min(result["after_s"] for result in results) >= 0.4, "one group computes both microbatches"


def test_the_speedup_benchmark_ends_with_the_weights_of_one_group() -> None:
    sizes = ["--data-parallel=2", "--microbatches=2", "--microbatch-s=0.1", "--steps=6"]
    (result,) = run_benchmark("speedup", *sizes, "--speeds", "1", "0.5")
    assert result["same_weights"] and result["one_s"] >= 0.4


def test_the_preemption_benchmark_changes_only_the_weights_of_torchft(tmp_path: Path) -> None:
    pytest.importorskip("torchft", reason="torchft isn't installed")
    trace, plot = tmp_path / "trace.csv", tmp_path / "plot.png"
    trace.write_text("0,add,a\n0,add,b\n60000,remove,b\n180000,add,c\n600000,remove,c\n")
    sizes = ["--hosts=2", "--microbatches=2", "--microbatch-s=0.15", "--checkpoint-every=3"]
    (result,) = run_benchmark("preemptions", str(trace), *sizes, f"--plot={plot}")
    assert plot.exists()
    assert result["outlast"]["same_weights"] and not result["torchft"]["same_weights"]
    for system in ("outlast", "torchft", "restart"):
        assert 0 < result[system]["goodput"] <= 1 and result[system]["skipped_s"] > 0


def test_the_rollout_benchmark_measures_all_variants() -> None:
    (result,) = run_benchmark("rollouts", "--groups=2", "--items=4", "--steps=3")
    assert all(result[key] > 0 for key in ("one_s", "groups_s", "ddp_s"))


def test_the_join_benchmark_times_the_phases_of_a_new_host() -> None:
    pytest.importorskip("s3fs", reason="s3fs isn't installed")
    (result,) = run_benchmark("join_time", "--programs=loop", "--rtt-ms=0")
    assert 0 < result["found_s"] <= result["forked_s"] <= result["started_s"] <= result["joined_s"]
    assert result["cpu_s"] > 0 and result["requests"] > 0


def test_the_lightning_benchmark_measures_both_variants() -> None:
    (result,) = run_benchmark("lightning_step", "--turns=5")
    assert result["plain"] > 0 and result["float"] > 0


def test_the_lora_benchmark_measures_all_variants() -> None:
    (result,) = run_benchmark("lora", "--rounds=1", "--steps=6", "--layers=1")
    assert all(result[key] > 0 for key in ("plain", "float", "exact"))


def test_the_benchmark_of_many_outputs_measures_both_processes() -> None:
    (result,) = run_benchmark("many_outputs", "--files", "10")
    assert result["10"]["unchanged_training_s"] > 0 and result["10"]["one_new_launcher_s"] > 0


def test_the_links_benchmark_measures_a_pair_that_cannot_connect() -> None:
    (result,) = run_benchmark("links", "--rows=pair", "--blocked-s=40")
    assert result["row"] == "pair" and 0 <= result["ratio"] < 1
