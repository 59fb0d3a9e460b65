"""`python -m simgpu.server PARENT_PID`: fork a process for each job on stdin, and print how it ended.

The server never initializes the driver, so each child can have its own number of GPUs.
"""

import contextlib
import gc
import importlib
import importlib.util
import json
import os
import subprocess
import sys
from pathlib import Path

import forked
from paths import ROOT

from outlast.launch.replicas.fork_safety import is_gpu_driver_initialized
from outlast.utils.default_env import default_env_vars
from outlast.utils.processes.parent_death import die_with_parent

PRELOAD = (*forked.PRELOAD, "outlast.programs.api.run", "outlast.script")


def import_file(name: str, path: str) -> None:
    """Import a test module under the name that pytest gave it, unless that has been done."""
    if name not in sys.modules:
        spec = importlib.util.spec_from_file_location(name, path)
        assert spec and spec.loader
        sys.modules[name] = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(sys.modules[name])


def run_job(
    words: list[str],
    out: str,
    cwd: str,
    env: dict[str, str],
    preload: list[str],
    module: list[str] | None,
    timeout_s: float,
) -> int | None:
    """Run `python WORDS…` in a fork, and return its exit code, or None if it was killed after `timeout_s`.

    Args:
        words: The command line, without the interpreter.
        out: The file for stdout and stderr.
        cwd: The working directory.
        env: The complete environment.
        preload: Modules to import before the fork.
        module: The name and the path of a test module to import before the fork.
        timeout_s: The time limit.
    """
    # Many libraries call torch.cuda.is_available() on import. Through NVML, that leaves the driver uninitialized.
    with default_env_vars(PYTORCH_NVML_BASED_CUDA_CHECK="1"):
        for name in PRELOAD:
            with contextlib.suppress(ImportError):  # some exist only in certain versions of torch
                importlib.import_module(name)
        for name in preload:
            importlib.import_module(name)
        if module:
            import_file(*module)
    assert not is_gpu_driver_initialized(), f"importing {module or preload} used a GPU, so no fork can"
    gc.freeze()
    child = forked.Forked(words, Path(out), None, env, Path(cwd), start_method="fork")
    try:
        return child.wait(timeout_s)
    except subprocess.TimeoutExpired:
        child.kill()
        child.wait(60.0)
        return None


def main() -> None:
    """Serve jobs until stdin ends."""
    die_with_parent(int(sys.argv[1]))
    sys.path += [str(ROOT)]
    replies = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)  # an import may print
    for line in sys.stdin:
        print(json.dumps(run_job(**json.loads(line))), file=replies, flush=True)


if __name__ == "__main__":
    main()
