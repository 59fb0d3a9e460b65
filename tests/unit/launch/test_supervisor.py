"""The launcher process imports no heavy libraries."""

import subprocess
import sys


def test_launch_imports_no_torch() -> None:
    code = "import sys, outlast.launch.supervisor; sys.exit(bool({'torch', 'torchft', 'numpy'} & set(sys.modules)))"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0


def test_a_scripts_launcher_and_fork_server_do_not_import_the_built_in_trainer() -> None:
    code = """
import dataclasses, sys
import outlast.launch.script, outlast.launch.inspect_trainer_process, outlast.torchrun
from outlast.config import Config
from outlast.launch import forkserver, forkserver_client

forkserver.preload_modules(forkserver_client.PRELOAD_SCRIPT)
forkserver.config_from_dict(dataclasses.asdict(Config()))
print(*sys.modules)
"""
    loaded = set(
        subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout.split()
    )
    assert {"outlast.script", "outlast.api.run", "outlast.replication.coordinator"} <= loaded
    assert not loaded & {f"outlast.{name}" for name in ("worker", "trainer", "trainer_loader", "training")}
    assert not loaded & {"tokenizers", "datasets", "pyarrow", "grain", "matplotlib", "plotly"}
