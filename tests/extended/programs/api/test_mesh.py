"""`outlast.run(mesh=)`: any layout computes what the unsharded model does, and faults change no bit."""

import json
from pathlib import Path

import pytest
import torch
from cases import in_full
from forked import outlast
from safetensors.torch import load_file

from outlast.core.checkpoint.state_dict import newest
from outlast.errors import EXIT_OK, EXIT_REFUSED
from tests.system.programs.api.test_mesh import digest, launch_with_kill, rewind, run_ranks

TWO_RANKS = (
    "tp2",
    "dp2",
    "dp2-plain",
    "dp2-plain-omitting",
    "dp2-fsdp-deferred",
    "pp2-plain",
    "dp2-dtensor",
    "dp2-dtensor-unweighted",
    "dp2-fsdp-fold",
    "pp2-named",
    "pp2-interleaved-frozen",
)
FOUR_RANKS = ("dp2-tp2", "dp2-tp2-fsdp", "dp2-tp2-fsdp-fold", "dp_replicate2-dp_shard2-fsdp", "pp2-tp2", "pp2-dp2-fsdp")
REJECTED = {
    "dp2-unseeded": "differs between ranks of one stage",
    "tp2-mismatched": "expected the same along the mesh dimensions tp and pp",
    "dp2-unweighted": "ran backward on unweighted losses",
    "tp2-fsdp-misnamed": "fully_shard reduces gradients across ranks that have the same targets",
    "pp2-undeclared": "give the mesh a dimension named pp",
    "ep2": "expected experts as DTensors",
    "rows2": "expected names from dp, dp_replicate",
}


def result(directory: Path, case: str) -> dict[str, float]:
    return json.loads((directory / f"{case}.json").read_text())


def assert_matches_plain_pytorch(directory: Path, case: str) -> None:
    assert result(directory, case)["weights"] < 1e-6 and result(directory, case)["losses and norms"] < 1e-5, case
    if "pp" not in case or "named" in case:
        saved, expected = newest(directory / case), load_file(directory / f"{case}.safetensors")
        assert saved
        weights = {name.removeprefix("model."): t for name, t in saved.tensors(model_only=True).items()}
        torch.testing.assert_close(weights, expected, msg=lambda text: f"{case}, loaded unsharded: {text}")


@pytest.mark.parametrize("mode", ["exact", "float"])
def test_layouts_match_the_unsharded_model_and_mistakes_are_rejected(tmp_path: Path, mode: str) -> None:
    out = run_ranks(2, tmp_path, *TWO_RANKS, *REJECTED, MODE=mode)
    for case in TWO_RANKS:
        assert_matches_plain_pytorch(tmp_path, case)
    assert digest(tmp_path / "dp2-fsdp-fold") == digest(tmp_path / "dp2-fsdp-deferred") and "warning" not in out
    for case, message in REJECTED.items():
        assert result(tmp_path, case) == {"code": EXIT_REFUSED} and message in out, case


@pytest.mark.parametrize("mode", ["float", *in_full("exact")])
def test_two_dimensional_layouts_match_the_unsharded_model(tmp_path: Path, mode: str) -> None:
    run_ranks(4, tmp_path, *FOUR_RANKS, MODE=mode)
    for case in FOUR_RANKS:
        assert_matches_plain_pytorch(tmp_path, case)
    assert digest(tmp_path / "dp2-tp2-fsdp-fold") == digest(tmp_path / "dp2-tp2-fsdp")


@pytest.mark.parametrize(
    ("case", "method"), [("tp2", "diloco"), *in_full(("pp2-named-noisy", "diloco"), ("dp2-fsdp-noisy", "local_sgd"))]
)
def test_semi_synchronous_training_passes_the_audit_and_resumes(tmp_path: Path, case: str, method: str) -> None:
    flags = [f"--fault_tolerance.semi_sync_method={method}", "--fault_tolerance.sync_steps=2"]
    if method == "diloco":
        flags += [
            "--fault_tolerance.num_fragments=2",
            "--fault_tolerance.module_fqns_per_model_fragment",
            *("0", "1"),  # with pipeline stages, each stage has no part in one fragment
        ]
    launch_with_kill(tmp_path, case, 2, *flags)
    rewind(tmp_path / case)
    done = outlast("launch", "--run-dir", case, cwd=tmp_path, STEPS="16", WAITS="1")
    assert done.returncode == EXIT_OK and "resumed from step" in done.stdout, done.stdout + done.stderr


def test_a_run_resumes_on_another_mesh_if_that_is_allowed(tmp_path: Path) -> None:
    run_ranks(2, tmp_path, "tp2")
    rewind(tmp_path / "tp2")
    assert "mesh" in run_ranks(2, tmp_path, "dp2-fsdp", RUN="tp2", code=EXIT_REFUSED).splitlines()[-1]
    assert "resumed from step 2" in run_ranks(2, tmp_path, "dp2-fsdp", RUN="tp2", ALLOW="mesh")
    assert result(tmp_path, "dp2-fsdp")["weights"] < 1e-6


def test_a_pipeline_that_scales_its_gradient_twice_is_rejected(tmp_path: Path) -> None:
    assert "pass scale_grads=False" in run_ranks(2, tmp_path, "pp2-divided", code=EXIT_REFUSED)
