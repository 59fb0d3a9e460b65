"""`outlast.titan.survive` against plain torchtitan, and against itself under kills and resumes."""

import re
import shutil
from pathlib import Path

import pytest
import torch
from cases import in_full
from runs import same_bits
from safetensors.torch import load_file

from outlast.audit import audit
from outlast.core.events import read_events
from outlast.errors import EXIT_REFUSED
from tests.system.titan.test_trainer import (
    LOSS,
    Servers,
    assert_parity,
    launch,
    metrics,
    ranks_of,
    saved_tensors,
    train,
)


@pytest.mark.parametrize(
    ("version", "case", "flag"),
    [
        ("0.3", "llama-masked", "--data-parallel=2"),
        *in_full(
            ("0.3", "moe-dp2-ep2-masked", "--data-parallel=2"),
            ("0.3", "llama-tp2", "--training.accumulation=float"),
            ("0.5", "llama-pp2-masked", "--data-parallel=2"),
        ),
    ],
)
def test_float_accumulation_matches_plain_torchtitan_and_kills_change_no_bit(
    titan: Servers, tmp_path: Path, version: str, case: str, flag: str
) -> None:
    server, case = titan(version), f"{case}-checkpoint3"
    train(server, tmp_path, f"{case}-accumulate4-plain", "plain")
    case += "-accumulate2" if "parallel" in flag else "-accumulate4"
    assert "warning:" not in launch(server, tmp_path, case, "steady", "", flag)
    assert_parity(server, tmp_path / "steady", tmp_path / "plain", range(1, 7))
    text = launch(server, tmp_path, case, "killed", "kill g0 at step 2", flag, "--fault_tolerance.min_replica_size=1")
    assert "SIGKILL" in text, text
    same_bits(tmp_path / "killed/outlast", audit(read_events(tmp_path / "steady/outlast")))


@pytest.mark.parametrize(
    ("version", "case"), [("0.3", "moe"), *in_full(("0.3", "llama-dp2-stream"), ("0.5", "moe-ema"))]
)
def test_checkpoints_pass_between_torchtitan_and_outlast(
    titan: Servers, tmp_path: Path, version: str, case: str
) -> None:
    server, case = titan(version), f"{case}-checkpoint2"
    train(server, tmp_path, f"{case}-plain", "plain")
    shutil.copytree(tmp_path / "plain/checkpoint/step-2", tmp_path / "ours/checkpoint/step-2")
    train(server, tmp_path, f"{case}-late", "ours")
    assert_parity(server, tmp_path / "ours", tmp_path / "plain", range(3, 7))
    assert sorted(path.name for path in (tmp_path / "ours/checkpoint").iterdir()) == ["step-2", "step-6"]

    for name in ("plain", "ours"):
        shutil.copytree(tmp_path / f"{name}/checkpoint/step-6", tmp_path / f"after-{name}/checkpoint/step-6")
        train(server, tmp_path, f"{case}-steps8-plain", f"after-{name}")
    assert_parity(server, tmp_path / "after-ours", tmp_path / "after-plain", range(7, 9))


@pytest.mark.parametrize("version", ["0.3", *in_full("0.5")])
def test_hugging_face_weights_are_exported_and_start_a_run(titan: Servers, tmp_path: Path, version: str) -> None:
    server, case = titan(version), "llama-steps3-checkpoint2-export"
    train(server, tmp_path, f"{case}-seed0", "first")
    export = "checkpoint/step-3" if version == "0.3" else "checkpoint/exports/step-3"
    shutil.copytree(tmp_path / "first" / export, tmp_path / "initial")
    train(server, tmp_path, f"{case}-initial-plain", "plain")
    for _ in range(2):  # the second call finds a finished run, and an export that training can't continue from
        train(server, tmp_path, f"{case}-initial", "ours")
    files = [next((tmp_path / name / export).glob("*.safetensors")) for name in ("ours", "plain")]
    torch.testing.assert_close(*map(load_file, files), rtol=0, atol=5e-5)
    assert metrics(tmp_path / "ours")[LOSS] == pytest.approx(metrics(tmp_path / "plain")[LOSS], rel=2e-5)


@pytest.mark.parametrize(
    ("version", "case", "message"),
    [
        ("0.3", "llama-copied", "CopiedTrainer replaces train_step"),
        ("0.5", "llama-dp2-exchanged", "use LocalBalancer"),
        ("0.5", "llama-offloaded", "CPU offloading isn't supported"),
    ],
)
def test_an_unsupported_trainer_is_rejected(
    titan: Servers, tmp_path: Path, version: str, case: str, message: str
) -> None:
    text = train(titan(version), tmp_path, case, "run", EXIT_REFUSED)
    assert message in text and "Traceback" not in text, text


def test_a_new_host_takes_the_starting_point_from_the_store(titan: Servers, tmp_path: Path) -> None:
    server, case = titan("0.3"), "llama-steps4-checkpoint2"
    train(server, tmp_path, f"{case}-plain", "plain")
    shutil.copytree(tmp_path / "plain/checkpoint/step-2", tmp_path / "first/checkpoint/step-2")
    train(server, tmp_path, f"{case}-store", "first")
    assert_parity(server, tmp_path / "first", tmp_path / "plain", range(3, 5))
    shutil.rmtree(tmp_path / "first")
    assert "resumed from step 2" in train(server, tmp_path, f"{case}-store", "second")
    assert (tmp_path / "second/checkpoint/step-4").is_dir()


def test_a_seed_checkpoint_starts_a_run_and_load_step_goes_back(titan: Servers, tmp_path: Path) -> None:
    server, case = titan("0.3"), "llama-steps4-checkpoint2"
    train(server, tmp_path, f"{case}-seed7-plain", "seed")
    for name in ("plain", "ours"):
        shutil.copytree(tmp_path / "seed/checkpoint/step-4", tmp_path / name / "checkpoint/step-0")
    train(server, tmp_path, f"{case}-plain", "plain")
    train(server, tmp_path, case, "ours")
    assert "from step 2" in train(server, tmp_path, f"{case}-load2", "ours")
    assert_parity(server, tmp_path / "ours", tmp_path / "plain", range(1, 5))

    shutil.rmtree(tmp_path / "ours/checkpoint/step-0")
    assert "starts from torchtitan's checkpoint of step 0" in train(server, tmp_path, case, "ours", EXIT_REFUSED)


@pytest.mark.parametrize("version", ["0.3", *in_full("0.5")])
def test_leaders_share_one_wandb_run_and_each_group_has_its_profiles(
    titan: Servers, tmp_path: Path, version: str
) -> None:
    (tmp_path / "store/tracker_ids").mkdir(parents=True)
    for rank in range(ranks_of("llama-trackers")):  # as another host has left them
        (tmp_path / f"store/tracker_ids/wandb-titan-{rank}").write_text("earlier")
    store = f"--checkpoint.store={tmp_path}/store"
    launch(titan(version), tmp_path, "llama-trackers", "run", "kill g0 at step 2", store, WANDB_MODE="offline")
    (directory,) = tmp_path.glob("run/tb/*/wandb/offline-run-*")
    assert directory.name.endswith("-earlier")
    assert len([*directory.glob("run-earlier.*.wandb")]) > 1, "a file of each leader"
    assert {path.parts[-3] for path in tmp_path.glob("run/**/rank0_trace*")} == {"replica_0", "replica_1"}


def test_a_multiplied_batch_matches_more_accumulation_and_a_run_can_be_extended(titan: Servers, tmp_path: Path) -> None:
    server, case = titan("0.3"), "llama-checkpoint2-steps3"
    train(server, tmp_path, f"{case}-plain", "plain")
    launch(server, tmp_path, f"{case}-accumulate1", "ours", "", "--data-parallel=2")
    assert_parity(server, tmp_path / "ours", tmp_path / "plain", range(1, 4))
    flags = "--data-parallel=2", "--allow-change=steps,arg1"  # the program takes its case as an argument
    assert "resumed from step 3" in launch(server, tmp_path, f"{case}-accumulate1-steps5", "ours", "", *flags)
    assert metrics(tmp_path / "ours")["n_tokens_seen"] == {step: 64 * step for step in range(1, 6)}


def test_another_config_is_rejected_by_the_name_of_its_setting(titan: Servers, tmp_path: Path) -> None:
    server = titan("0.3")
    train(server, tmp_path, "llama-steps2", "run")
    text = train(server, tmp_path, "llama-steps2-lr2", "run", EXIT_REFUSED)
    assert "optimizer.param_groups.0.optimizer_kwargs.lr" in text and "Traceback" not in text, text


def test_a_loss_that_depends_on_earlier_microbatches_needs_a_single_one(titan: Servers, tmp_path: Path) -> None:
    server, case = titan("0.5"), "moe-rolling-steps2-checkpoint2"
    text = train(server, tmp_path, case, "ours", EXIT_REFUSED)
    assert re.search(r"BatchWiseLoadBalanceLoss depends .* use MicrobatchWise", text) and "Traceback" not in text, text
    train(server, tmp_path, f"{case}-accumulate1-plain", "plain")
    train(server, tmp_path, f"{case}-accumulate1", "ours")
    assert_parity(server, tmp_path / "ours", tmp_path / "plain", range(1, 3))


@pytest.mark.parametrize(
    ("version", "case", "method"),
    [
        ("0.3", "llama-tp2-validate", "diloco"),
        *in_full(("0.3", "llama-dp2-validate", "diloco"), ("0.5", "moe-ema", "local_sgd")),
    ],
)
def test_semi_synchronous_training_passes_the_audit_under_kills(
    titan: Servers, tmp_path: Path, version: str, case: str, method: str
) -> None:
    flags = [f"--fault_tolerance.semi_sync_method={method}", "--fault_tolerance.sync_steps=2"]
    chaos = "kill g1 at step 4; kill g0 at step 10"
    text = launch(server := titan(version), tmp_path, f"{case}-steps16-checkpoint4", "run", chaos, *flags)
    report = audit(read_events(tmp_path / "run/outlast"))
    assert report.broken == () and report.finished and "healed from" in text, text
    losses = metrics(tmp_path / "run")[LOSS]  # so few steps lower it by less than its noise; see test_torchft.py
    assert losses[16] < losses[min(losses)] + 0.5 and saved_tensors(server, tmp_path / "run", 16)
