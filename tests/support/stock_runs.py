"""`python stock_runs.py DIR…`: take the program in each directory through a start, a heal, a stop and a resume.

`DIR/args.json` has the arguments of `outlast launch`, and the two launches append their output to `DIR/out.txt`. They
are forks of this process, so the libraries are imported once, and the faults need no line in the program.
"""

import importlib
import json
import os
import signal
import sys
from pathlib import Path

import forked
from runs import eventually

from outlast.core.engine.engine import Engine
from outlast.errors import EXIT_OK, EXIT_STOPPED

KILL_STEP, STOP_STEP = 3, 6
LIBRARIES = "transformers.trainer", "transformers.models.llama.modeling_llama", "datasets", "lightning", "torchmetrics"
after_commit = Engine.after_commit


def inject_faults(engine: Engine, *args: object, **kwargs: object) -> None:
    """Kill g1 after one step, and stop the launcher after another."""
    after_commit(engine, *args, **kwargs)
    group = engine.config.fault_tolerance.replica_id
    if (group, engine.step) == (1, KILL_STEP) and not Path(".killed").exists():
        Path(".killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    if engine.step == STOP_STEP:
        if group == 0:
            os.kill(int(Path(".launcher").read_text()), signal.SIGTERM)
        eventually(lambda: engine.stop.requested, "the stop")


def main(directories: list[Path]) -> None:
    """Launch each program twice."""
    for name in (*forked.PRELOAD, *LIBRARIES):
        importlib.import_module(name)
    Engine.after_commit = inject_faults
    for directory in directories:
        words = ["-P", "-m", "outlast.cli", "launch", *json.loads((directory / "args.json").read_text())]
        for code in (EXIT_STOPPED, EXIT_OK):
            launcher = forked.Forked(words, directory / "out.txt", None, os.environ, directory, start_method="fork")
            (directory / ".launcher").write_text(str(launcher.pid))
            if launcher.wait(240.0) != code:
                break


if __name__ == "__main__":
    main([*map(Path, sys.argv[1:])])
