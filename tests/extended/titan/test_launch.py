"""`outlast launch` for `torchtitan.train`, and for a script that builds a torchtitan trainer."""

import json
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from cases import in_full
from titan_jobs import TitanServer, is_installed, titan_env

from outlast.audit import Audit, audit
from outlast.core.events import read_events

Titan = Callable[[str], TitanServer]

LAUNCH = ("-m", "outlast.cli", "launch", "--page=off")
TINY = ("--", "--module", "titan_configs", "--config", "tiny")
RECIPE = ("--", "--module", "torchft_configs", "--config", "recipe")
KILL = ("--fault_tolerance.min_replica_size=2", "--chaos=kill g1 at step 2")
SCRIPT = """
import {module}
from torchtitan.trainer import Trainer

trainer = {build}
trainer.train()
trainer.close()
"""


def launch(server: TitanServer, directory: Path, *args: str, code: int = 0, **env: str) -> str:
    actual, output = server.run(directory, [*LAUNCH, *args], **env)
    assert actual == code and "Traceback" not in output, output
    return output


def audited(run_dir: Path) -> Audit:
    report = audit(read_events(run_dir))
    assert report.broken == () and report.finished and report.units_exactly_once
    return report


@pytest.mark.parametrize(("version", "ranks"), [("0.3", 1), *in_full(("0.3", 2), ("0.5", 2))])
def test_unseeded_module_with_a_kill_equals_a_script(titan: Titan, tmp_path: Path, version: str, ranks: int) -> None:
    """The module has half the batch and a multiplier, and gets its number of ranks from the config."""
    case = f"llama-tp{ranks}-seed0-steps12"
    common = "--default-seed=5", "--training.accumulation=exact"
    module = ("-m", "torchtitan.train", "--run-dir=module", "--groups=2", "--data-parallel=2", *KILL)
    launch(titan(version), tmp_path, *module, *common, *TINY, CASE=f"{case}-accumulate1")
    (tmp_path / "train.py").write_text(SCRIPT.format(module="titan_configs", build="Trainer(titan_configs.tiny())"))
    script = ("train.py", "--run-dir=script", "--groups=1", f"--ranks-per-group={ranks}", *common)
    launch(titan(version), tmp_path, *script, CASE=f"{case}-accumulate2")
    assert any(event["kind"] == "heal" for event in read_events(tmp_path / "module"))
    assert audited(tmp_path / "module").final_digest == audited(tmp_path / "script").final_digest


@pytest.mark.parametrize("codec", ["fp32", *in_full("int8")])
def test_data_parallel_counts_groups_and_a_kill_changes_no_bit(titan: Titan, tmp_path: Path, codec: str) -> None:
    module = ("-m", "torchtitan.train", "--data-parallel=2", f"--fault_tolerance.codec={codec}")
    case = "llama-tp2-accumulate1-steps6"
    assert "2 groups of 2 ranks" in launch(titan("0.3"), tmp_path, *module, "--run-dir=two", *KILL, *TINY, CASE=case)
    launch(titan("0.3"), tmp_path, *module, "--run-dir=one", "--groups=1", *TINY, CASE=case)
    two, one = audited(tmp_path / "two"), audited(tmp_path / "one")
    assert two.lives > 2 and two.shares == (2, 1) and two.final_digest == one.final_digest


def test_launcher_takes_the_settings_of_a_torchft_config(titan: Titan, tmp_path: Path) -> None:
    pytest.importorskip("torchft")
    flags = ("--fault_tolerance.group_size", "2", "--fault-tolerance.sync-steps", "4", "--training.steps", "8")
    output = launch(titan("0.3"), tmp_path, "-m", "torchtitan.train", *RECIPE, *flags, "--dump_folder=out")
    assert audited(tmp_path / "out/outlast").steps == 8
    assert "outer optimizer: lr 0.7, momentum 0.9" in output and "2 groups, 0 restarts" in output
    rounds = {event["round"] for event in read_events(tmp_path / "out/outlast") if event["kind"] == "commit"}
    assert max(rounds) == 5  # four rounds of two steps, and one for the remaining fragment
    assert "finished: step 8/8" in launch(titan("0.3"), tmp_path, "--run-dir=out/outlast")


def test_script_with_a_torchft_config_is_told_the_launchers_flags(titan: Titan, tmp_path: Path) -> None:
    pytest.importorskip("torchft")
    (tmp_path / "train.py").write_text(
        SCRIPT.format(module="torchft_configs", build="torchft_configs.recipe().build()")
    )
    settings = json.dumps({"semi_sync_method": "local_sgd", "sync_steps": 3})
    flags = ("--fault_tolerance.semi_sync_method=local_sgd", "--fault_tolerance.sync_steps=3")
    output = launch(titan("0.3"), tmp_path, "train.py", "--groups=2", code=2, FAULT_TOLERANCE=settings)
    assert " ".join(flags) in output
    launch(titan("0.3"), tmp_path, "train.py", "--groups=2", "--run-dir=run", *flags, FAULT_TOLERANCE=settings)
    assert audited(tmp_path / "run").steps == 6


def test_invalid_config_is_reported_once(titan: Titan, tmp_path: Path) -> None:
    output = launch(titan("0.3"), tmp_path, "-m", "torchtitan.train", *TINY[:-1], "tinny", code=2)
    assert output.count("'tinny' not found") == 1 and not (tmp_path / "runs").exists()


@pytest.mark.parametrize(
    ("version", "module"), [("0.3", "llama3"), *in_full(("0.5", "torchtitan_recipes.tests.models.llama3"))]
)
def test_config_without_a_gpu_is_told_the_workarounds(tmp_path: Path, version: str, module: str) -> None:
    if not is_installed(version):
        pytest.skip(f"torchtitan {version} is not installed: run scripts/check --full")
    program = ("-m", "torchtitan.train", "--groups=2", "--", "--module", module, "--config", "llama3_debugmodel")
    env = os.environ | titan_env(version) | {"CUDA_VISIBLE_DEVICES": ""}
    # A `TitanServer` would have imported the workarounds.
    result = subprocess.run(
        [sys.executable, *LAUNCH, *program], cwd=tmp_path, env=env, capture_output=True, text=True, timeout=500
    )
    output = result.stdout + result.stderr
    assert result.returncode == 2 and "import outlast.examples.titan.cpu" in output and "Traceback" not in output, (
        output
    )
