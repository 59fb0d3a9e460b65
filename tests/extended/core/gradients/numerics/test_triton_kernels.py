"""Tests of folding through the Triton kernels, of their compilation, and of a step's GPU traffic. None needs a GPU."""

from pathlib import Path

import pytest
from cases import in_full
from tiny_runs import tiny_corpus

from tests.system.core.gradients.numerics.test_triton_kernels import WITH_TRITON, run_with_triton


@WITH_TRITON
def test_folding_and_in_place_means_through_the_kernels_match_the_cpu_bitwise(tmp_path: Path) -> None:
    encodings = ["FLOAT32", *in_full("BFLOAT16", "RAW")]
    code, out = run_with_triton("interpreted_folding.py", tmp_path, *encodings, TRITON_INTERPRET="1")
    assert code == 0, out


@WITH_TRITON
def test_kernels_compile_for_real_gpus(tmp_path: Path) -> None:
    code, out = run_with_triton("compiled.py", tmp_path)
    assert code == 0, out


@WITH_TRITON
def test_the_watchdog_learns_of_compilations_and_autotuning(tmp_path: Path) -> None:
    code, out = run_with_triton("autotuned_compilation.py", tmp_path)
    assert code == 0, out


@pytest.mark.parametrize("overlaps", [True, *in_full(False)])
def test_step_avoids_gpu_synchronization_and_gradient_copies_to_the_host(overlaps: bool, tmp_path: Path) -> None:
    """Uses the counters of bench/cost/gpu_traffic.py on a small model."""
    from bench.cost import gpu_traffic  # not at collection, because it adds a device module to torch

    (tmp_path / "corpus").symlink_to(tiny_corpus())
    found = gpu_traffic.count(tmp_path, "debug", seq=64, units=3, overlaps=overlaps)
    assert 0 < found["add"] <= 20 and 0 < found["mean"] <= 6
    assert found["waits"]["exchange_thread"] == overlaps * found["pieces"]
    assert found["waits"]["step"] + found["waits"]["exchange_thread"] <= 5 + found["pieces"]
    assert found["waits"]["unit"] == found["to_host"]["unit"] == 0
    assert found["to_host"]["step"] + found["to_host"]["digest"] < found["parameters"] / 100


@WITH_TRITON
def test_the_autotuner_ignores_timings_during_a_run(tmp_path: Path) -> None:
    code, out = run_with_triton("triton_autotuning.py", tmp_path, TRITON_INTERPRET="1")
    assert code == 0, out
