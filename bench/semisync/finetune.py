"""Compare the validation loss of a fine-tune with unrounded gradients, with codecs, with DiLoCo and with LocalSGD.

    python -m bench finetune        # takes about 40 minutes on one core; rerun it to resume
    python -m bench finetune --tunings lora --methods unrounded int8 --seeds 0

BERT-Tiny, which is downloaded from Hugging Face, learns to predict masked tokens in the source of Python's standard
library. It trains in float32 with `--data-parallel 4`, either fully or with LoRA. The semi-synchronous runs have four
groups. The synchronous runs have one, because their weights don't depend on the number of groups. A seed selects the
samples and the initial adapters. All methods use the learning rate that was chosen for unrounded gradients, in shorter
runs with another seed. `finetune_traffic.py` measures the bytes.

The model keeps only the text's 2,048 most frequent tokens, which leaves 744,000 parameters, and LoRA of rank 16 trains
78,000. The optimizer is AdamW, and a group's batch has four sequences of 32 tokens.

Each finished run is appended to results.jsonl in --folder, and is not repeated. Prints a table of the losses, and of
their change against the unrounded run of the same seed. Brackets give the range over the seeds.
"""

import argparse
import json
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from itertools import product
from pathlib import Path
from typing import Any

from transformers import BertForMaskedLM

from bench.semisync import finetune_training
from bench.semisync.finetune_training import LEARNING_RATES, prepare, validation_loss

GROUPS = 4
METHODS: dict[str, dict[str, Any]] = {
    "unrounded": {},
    "bf16": {"codec": "bf16"},
    "int8": {"codec": "int8"},
    "diloco-6": {"semi_sync_method": "diloco", "sync_steps": 6},
    "local-sgd-6": {"semi_sync_method": "local_sgd", "sync_steps": 6},
    "diloco-30": {"semi_sync_method": "diloco", "sync_steps": 30},
}
"""Each method's settings in the section `fault_tolerance`."""
DETECTION_S = 15
"""So long that an overloaded host loses no group, which would change the result of a semi-synchronous run."""
TIMEOUT_S = 3600


@dataclass(frozen=True)
class Trial:
    """One run of the study."""

    tuning: str
    method: str
    seed: int
    steps: int


def method_flags(method: str, groups: int) -> list[str]:
    """Return the flags with which a number of groups train by a method."""
    settings = METHODS[method] | {"min_replica_size": groups, "detection": DETECTION_S}
    return [
        f"--data-parallel={GROUPS}",
        "--training.threads=1",
        "--checkpoint.enable=false",
        *(f"--fault_tolerance.{name}={value}" for name, value in settings.items()),
    ]


def train(trial: Trial, model_dir: Path) -> float:
    """Launch a run, and return its final validation loss."""
    groups = GROUPS if "semi_sync_method" in METHODS[trial.method] else 1
    command = [sys.executable, "-m", "outlast.cli", "launch", finetune_training.__file__]
    command += [f"--groups={groups}", "--run-dir=run", "--page=off", *method_flags(trial.method, groups)]
    command += [
        "--",
        str(model_dir),
        trial.tuning,
        f"--steps={trial.steps}",
        f"--seed={trial.seed}",
        "--loss=loss.json",
    ]
    with tempfile.TemporaryDirectory(prefix="outlast-finetune-") as directory:
        subprocess.run(command, cwd=directory, stdout=sys.stderr, check=True, timeout=TIMEOUT_S)
        return json.loads(Path(directory, "loss.json").read_text())


def cached_loss(trial: Trial, model_dir: Path, results: Path) -> float:
    """Return a run's loss from the file of results. If it isn't there, train first and append it."""
    for line in results.read_text().splitlines() if results.exists() else ():
        result = json.loads(line)
        if result["trial"] == asdict(trial):
            return result["loss"]
    loss = train(trial, model_dir)
    with results.open("a") as file:
        print(json.dumps({"trial": asdict(trial), "loss": loss}), file=file)
    return loss


def mean_and_range(values: Sequence[float], spec: str) -> str:
    """Format the mean, minimum and maximum of some values."""
    return f"{statistics.fmean(values):{spec}} [{min(values):{spec}}, {max(values):{spec}}]"


def main() -> None:
    """Train the runs that aren't cached, and print the results."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--folder", type=Path, default=Path("runs/finetune_study"), help="default: %(default)s")
    parser.add_argument("--tunings", nargs="+", choices=LEARNING_RATES, default=list(LEARNING_RATES))
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=list(METHODS))
    parser.add_argument("--seeds", nargs="+", type=int, default=[0, 1, 2])
    parser.add_argument("--steps", type=int, default=600)
    args = parser.parse_args()
    model_dir = args.folder.absolute() / "model"
    if not (model_dir / "tokens.pt").exists():
        prepare(model_dir)

    def losses(tuning: str, method: str) -> list[float]:
        trials = [Trial(tuning, method, seed, args.steps) for seed in args.seeds]
        return [cached_loss(trial, model_dir, args.folder / "results.jsonl") for trial in trials]

    initial_loss = validation_loss(BertForMaskedLM.from_pretrained(model_dir), model_dir)
    rows = ["| | loss | change |", "|---|---|---|", f"| pretrained | {initial_loss:.4f} | |"]
    for tuning, method in product(args.tunings, args.methods):
        baselines = losses(tuning, "unrounded")
        measured = losses(tuning, method)
        changes = [loss / baseline - 1 for loss, baseline in zip(measured, baselines, strict=True)]
        rows.append(f"| {tuning}, {method} | {mean_and_range(measured, '.4f')} | {mean_and_range(changes, '+.2%')} |")
    print(*rows, sep="\n")


if __name__ == "__main__":
    main()
