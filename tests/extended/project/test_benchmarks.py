"""Smoke tests of the benchmarks that compare outlast with DistributedDataParallel. They assert no speeds."""

import json
import subprocess
import sys

import pytest
from paths import ROOT


def run_benchmark(script: str, *args: str) -> list[dict]:
    """Run a benchmark, and return its JSON lines."""
    done = subprocess.run([sys.executable, ROOT / "bench" / script, *args], capture_output=True, text=True, timeout=300)
    if "run as root" in done.stderr:
        pytest.skip(done.stderr.strip())
    assert done.returncode == 0, done.stdout + done.stderr
    return [json.loads(line) for line in done.stdout.splitlines()]


def test_the_link_benchmark_counts_the_bytes_of_equivalent_training() -> None:
    sizes = ["--microbatches=2", "--steps=4", "--layer-size=65536", "--compute-s=0.2"]
    variants = ["--variants", "ddp", "data-parallel", "exact-deferred"]
    ddp, data_parallel, exact = run_benchmark("link.py", *sizes, "--rtt-ms=5", *variants)
    assert ddp["bytes"] == pytest.approx(4, rel=0.05), "two ranks each send one float32 per parameter"
    assert exact["matches_ddp"] and 0.9 < exact["bytes_ratio"] < 1.6
    assert data_parallel["equals_ddp"] and data_parallel["bytes_ratio"] == pytest.approx(1, rel=0.05)


def test_the_overhead_benchmark_measures_all_processes() -> None:
    (result,) = run_benchmark("overhead.py", "--groups=2", "--steps=5", "--microbatch-ms=20")
    assert result["groups"] == 2
    assert all(result[name][key] > 0 for name in ("ddp", "data_parallel", "exact") for key in ("overhead_ms", "cpu_ms"))


def test_the_missing_group_benchmark_runs_with_and_without_a_spare() -> None:
    results = run_benchmark("missing.py", "--groups=2", "--microbatches=1", "--microbatch-s=0.2")
    assert [result["spares"] for result in results] == [0, 1] * 2
    assert min(results[0]["after_s"], results[2]["after_s"]) >= 0.4, "one group computes both microbatches"


def test_the_rollout_benchmark_measures_all_variants() -> None:
    (result,) = run_benchmark("rollouts.py", "--groups=2", "--items=4", "--steps=3")
    assert all(result[key] > 0 for key in ("one_s", "groups_s", "ddp_s"))


def test_the_join_benchmark_times_the_phases_of_a_new_host() -> None:
    pytest.importorskip("s3fs", reason="s3fs isn't installed")
    (result,) = run_benchmark("join.py", "--programs=loop", "--rtt-ms=0")
    assert 0 < result["found_s"] <= result["forked_s"] <= result["started_s"] <= result["joined_s"]
    assert result["cpu_s"] > 0 and result["requests"] > 0


def test_the_lora_benchmark_measures_all_variants() -> None:
    (result,) = run_benchmark("lora.py", "--rounds=1", "--steps=6", "--layers=1")
    assert all(result[key] > 0 for key in ("plain", "float", "exact"))
