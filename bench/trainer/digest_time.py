"""Measure the fraction of training time spent on state digests, on the device that the config selects.

    python -m bench digest_time [--config FILE_OR_NAME ...]

Prints one JSON line with, for each config: the median step and digest times, `metrics.digest_every`, and the overhead
in percent. By default it measures the default settings and the two smallest configs. The result is for one group with
one thread. Groups split a step's microbatches but each computes the full digest, so N groups have up to N times the
overhead.
"""

import argparse
import io
import json
import tempfile
from contextlib import redirect_stdout
from pathlib import Path
from statistics import median
from timeit import timeit

import torch

from bench.common.workloads import make_corpus
from outlast.config.bundled_files import config_name, resolve_config_file
from outlast.core.events import NullEventLog
from outlast.errors import UserError
from outlast.trainer import Trainer
from outlast.trainer.commands import demo
from outlast.trainer.config import load_config
from outlast.utils.host.memory import retain_freed_memory

CONFIGS = (None, demo.CONFIG, Path("llama3_debug"))
ROUNDS = 5


def measure(file: Path | None, directory: Path) -> dict[str, float]:
    """Time alternating steps and digests."""
    make_corpus(directory, 2048)
    args = [f"--data.path={directory / 'corpus'}", f"--job.run_dir={directory / 'run'}", "--checkpoint.enable=false"]
    config = load_config(
        resolve_config_file(str(file)) if file else None, [*args, "--metrics.enable_tensorboard=false"]
    )
    trainer = Trainer(config, NullEventLog(group=0, life="digest", rank=0))
    engine = trainer._outlast_engine
    rounds = [(timeit(trainer.train_step, number=1), timeit(engine.digest, number=1)) for _ in range(ROUNDS)]
    step_s, digest_s = map(median, zip(*rounds, strict=True))
    every = config.metrics.digest_every or config.training.steps
    percent = 100 * digest_s / (digest_s + every * step_s)
    return {"step_s": round(step_s, 3), "digest_s": round(digest_s, 4), "every": every, "percent": round(percent, 2)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--config", type=Path, nargs="+")
    torch.set_num_threads(1)
    retain_freed_memory()
    result = dict[str, dict[str, float]]()
    for file in parser.parse_args().config or CONFIGS:
        with tempfile.TemporaryDirectory(prefix="outlast_digest_") as directory, redirect_stdout(io.StringIO()):
            try:
                result[config_name(file) if file else "default"] = measure(file, Path(directory))
            except UserError as e:
                parser.exit(e.exit_code, f"digest_time: {e}\n")
    print(json.dumps(result))


if __name__ == "__main__":
    main()
