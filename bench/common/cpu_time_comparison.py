"""Compares the CPU time of a script with and without the launcher.

The variants' processes take turns, because a shared machine's speed varies within seconds. At the end of its Nth turn,
the script appends its CPU time to the file `times`, waits for the file `turn-N`, and appends its CPU time again.

The launcher makes malloc retain freed memory, which speeds up training on a CPU, so the plain script does that too.
"""

import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path

WARM_UP_TURNS = 3
PLAIN = """
import runpy
from outlast.utils.host.memory import retain_freed_memory
retain_freed_memory()
runpy.run_path("train.py", run_name="__main__")
"""


def measure_turns(
    script: str, arguments: Sequence[object], variants: Mapping[str, list[str] | None], num_turns: int
) -> dict[str, list[float]]:
    """Return the CPU seconds of each variant's turns after the warm-up.

    Args:
        script: The script's text.
        arguments: Its arguments.
        variants: The launcher's flags for each variant, or None for plain Python.
        num_turns: The number of turns that the script takes.
    """
    seconds: dict[str, list[float]] = {variant: [] for variant in variants}
    with ExitStack() as stack:
        running = {}
        for variant, flags in variants.items():
            command = ["-c", PLAIN] if flags is None else ["-m", "outlast.cli", "launch", "train.py", *flags, "--"]
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="outlast-turns-")))
            (directory / "train.py").write_text(script)
            words, env = [sys.executable, *command, *map(str, arguments)], os.environ | {"OMP_NUM_THREADS": "1"}
            process = stack.enter_context(subprocess.Popen(words, cwd=directory, env=env, stdout=sys.stderr))
            stack.callback(process.terminate)
            running[variant] = process, directory
        for turn in range(1, num_turns + 1):
            for variant, (process, directory) in running.items():
                (directory / f"turn-{turn - 1}").touch()
                times = _wait_for_turn(process, directory, turn)
                seconds[variant] += [times[-1] - times[-2]] if turn > WARM_UP_TURNS else []
        for process, directory in running.values():
            (directory / f"turn-{num_turns}").touch()
            process.wait(600)
    return seconds


def _wait_for_turn(process: subprocess.Popen[bytes], directory: Path, turn: int) -> list[float]:
    """Wait until a script has ended a turn. Return the CPU times at which its turns have ended and begun."""
    deadline, file = time.monotonic() + 600, directory / "times"
    while len(times := file.read_text().split("\n")[:-1] if file.exists() else []) < 2 * turn - 1:
        if process.poll() is not None or time.monotonic() > deadline:
            raise ChildProcessError(f"the script in {directory} didn't finish turn {turn}")
        time.sleep(0.01)
    return [*map(float, times)]


def summarize_turns(seconds: Mapping[str, list[float]], steps_per_turn: int = 1) -> dict[str, object]:
    """Return each variant's median milliseconds per step, and the median and quartiles of its ratios to "plain"."""
    result: dict[str, object] = {}
    for variant, times in seconds.items():
        result[variant] = round(1e3 * statistics.median(times) / steps_per_turn, 1)
        if variant != "plain":
            ratios = [launched / plain for launched, plain in zip(times, seconds["plain"], strict=True)]
            first, median, third = statistics.quantiles(ratios, method="inclusive")
            result[f"{variant}_ratio"] = [round(ratio, 3) for ratio in (median, first, third)]
    return result
