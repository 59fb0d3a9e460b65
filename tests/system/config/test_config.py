"""Config parsing and validation: TOML and flags round-trip, and invalid settings are rejected in one line."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from outlast import cli
from outlast.trainer.config import (
    load_config,
)
from tests.unit.config.test_config import write_toml


def outlast(*args: str, cwd: Path) -> subprocess.CompletedProcess[str]:
    """Run the real command."""
    command = [sys.executable, "-m", "outlast.cli", *args]
    env = {**os.environ, "OUTLAST_CACHE": str(cwd), "COLUMNS": "80"}
    return subprocess.run(command, capture_output=True, text=True, cwd=cwd, env=env, timeout=60, check=False)


def test_config_command_inspects_a_config_without_running_it(tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    """`outlast config` prints derived values, and with `--print` all settings as a loadable config."""
    file = write_toml(tmp_path, "[training]\nsteps = 7\nseed = 3\n")
    assert cli.main(["config", str(file), "--training.steps", "9", "--model.flavor=demo"]) == 0
    output = capsys.readouterr().out
    assert output.startswith(f"{file}: valid\n") and "9 steps of 6,144 tokens, 55,296 in total" in output
    assert "6 microbatches per step" in output and "935,040 parameters" in output
    assert "warning: the run ends during warm-up" in output, "warm-up takes 20 steps"

    assert cli.main(["config", str(file), f"--data.path={tmp_path}/absent"]) == 0, "data may come later"
    assert "but the run can't start yet: corpus " in capsys.readouterr().out

    (tmp_path / "run").mkdir()
    file.rename(tmp_path / "run/config.toml")
    assert cli.main(["config", "--print", str(tmp_path / "run"), "--training.steps=9"]) == 0
    printed = capsys.readouterr().out
    assert "# Total number of optimizer steps.\nsteps = 9\n" in printed
    assert load_config(write_toml(tmp_path, printed)) == load_config(
        tmp_path / "run/config.toml", ["--training.steps=9"]
    )

    assert cli.main(["config", "--model.flavor=9B"]) == cli.main(["config", "absent.toml"]) == 2
    output = capsys.readouterr()
    assert output.out == "" and re.fullmatch(r"outlast: [^\n]+\noutlast: [^\n]+\n", output.err)


TORCH_FREE_MODULES = ["cli", "config", "errors", "utils", "audit", "launch"]
TORCH_FREE_MODULES += ["core.events", "core.store", "core.run_dir", "programs.records"]
TORCH_FREE_MODULES += ["trainer.config", "trainer.commands.launch", "trainer.commands.demo", "tools.plot"]
RANK_MODULES = [
    f"outlast.launch.rank.{name}"
    for name in ("host_resources", "rank_setup", "script_rank", "spawned", "standalone", "unmodified")
]


def test_launcher_and_run_readers_do_not_import_torch():
    """Help, errors and the launcher must start quickly; importing torch takes seconds and 290 MB."""
    code = f"""
import importlib, json, pkgutil, sys

def import_all(name):
    module = importlib.import_module(name)
    for sub in pkgutil.iter_modules(getattr(module, "__path__", []), name + "."):
        if sub.name not in {RANK_MODULES}:
            import_all(sub.name)

for name in {TORCH_FREE_MODULES}:
    import_all("outlast." + name)
print(json.dumps(sorted(sys.modules)))
"""
    loaded = json.loads(subprocess.run([sys.executable, "-c", code], capture_output=True, check=True).stdout)
    assert {"outlast.launch.supervisor", "outlast.audit.run_model"} <= set(loaded)
    heavy = {name.partition(".")[0] for name in loaded}
    assert not heavy & {"torch", "torchft", "grain", "jax", "tensorboard", "safetensors"}
