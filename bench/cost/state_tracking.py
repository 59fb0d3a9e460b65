"""Measure what tracking a script's Python state costs, beside the same program without outlast.

    python -m bench state_tracking [--frontend loop|lightning] [--steps 300] [--objects 0] [--rows 0] [--layers 24]

The model is deep and narrow, so that fixed costs show. The script has a counter, a growing list and averaged weights
in ordinary variables, and its dataset holds `--objects` Python objects. Its first step appends `--rows` dictionaries
to a history. Prints one JSON line with, for each of the two:

    step_ms         median CPU time of a step
    mean_step_ms    its mean, which includes the starts of epochs and the checkpoints
    checkpoint_ms   median CPU time of a step that ends with a checkpoint, which every 50th does
    pickle_ms       CPU time of pickling the history
    peak_mb         the peak memory of the process so far
"""

import argparse
import json
import logging
import pickle
import random
import resource
import statistics
import tempfile
import time
from itertools import islice, pairwise
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset

import outlast

INTERVAL, EPOCH_STEPS = 50, 130


class Rows(Dataset[Tensor]):
    """Random rows, and objects that stand for their annotations."""

    def __init__(self, num_objects: int) -> None:
        self.x, self.annotations = torch.randn(EPOCH_STEPS * 4, 16), [{"label": i} for i in range(num_objects)]

    def __len__(self) -> int:
        return len(self.x)

    def __getitem__(self, index: int) -> Tensor:
        return self.x[index]


def measure(args: argparse.Namespace, loader: Any, run_dir: str) -> dict[str, float]:
    """Train with outlast, or without it if `run_dir` is empty, and return the figures."""
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Sequential(nn.Linear(16, 16), nn.Tanh()) for _ in range(args.layers)))
    optimizer, times = torch.optim.SGD(model.parameters(), 0.01), list[float]()
    averages = [p.detach().clone() for p in model.parameters()]
    history = list[dict[str, float]]()

    def after_update(*_: Any) -> None:
        while len(history) < args.rows:
            history.append({"step": len(history), "loss": random.random(), "lr": 0.1, "accuracy": random.random()})
        torch._foreach_lerp_(averages, [p.detach() for p in model.parameters()], 1 / (len(times) + 1))
        times.append(1e3 * time.thread_time())

    def train(steps: Any) -> None:
        for step in steps:
            for x in step:
                model(x).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()

    optimizer.register_step_post_hook(after_update)
    if args.frontend == "lightning":
        import lightning

        from outlast.lightning import survive

        methods = {"training_step": lambda _, x: model(x).square().mean(), "configure_optimizers": lambda _: optimizer}
        (module := type("Module", (lightning.LightningModule,), methods)()).model = model
        quiet: Any = dict.fromkeys(
            ("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False
        )
        trainer = lightning.Trainer(default_root_dir=run_dir or None, max_steps=args.steps, **quiet)
        (survive(trainer, checkpoint_every=INTERVAL) if run_dir else trainer).fit(module, loader)
    elif run_dir:
        with outlast.run(run_dir, model, optimizer, data=loader, steps=args.steps, checkpoint_every=INTERVAL) as run:
            train(run)
    else:
        train(islice(([x] for _ in range(args.steps) for x in loader), args.steps))
    durations = [end - start for start, end in pairwise(times)]
    started_at = time.thread_time()
    pickle.dumps(history)
    pickle_s = time.thread_time() - started_at
    return {
        "step_ms": round(statistics.median(durations), 2),
        "mean_step_ms": round(statistics.mean(durations), 2),
        "checkpoint_ms": round(statistics.median(durations[INTERVAL - 1 :: INTERVAL]), 1),
        "pickle_ms": round(1e3 * pickle_s, 1),
        "peak_mb": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss >> 10,
    }


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--frontend", choices=("loop", "lightning"), default="loop")
    for name, default in (("steps", 300), ("objects", 0), ("rows", 0), ("layers", 24)):
        parser.add_argument(f"--{name}", type=int, default=default)
    args = parser.parse_args()
    logging.disable(logging.INFO)
    torch.set_num_threads(1)
    loader = DataLoader(Rows(args.objects), 4)
    with tempfile.TemporaryDirectory() as run_dir:
        print(json.dumps({**vars(args), "plain": measure(args, loader, ""), "outlast": measure(args, loader, run_dir)}))


if __name__ == "__main__":
    main()
