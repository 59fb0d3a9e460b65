"""Measure the cost of an asynchronous checkpoint: the pause for the in-memory copy, and the write's effect on a step.

    python bench/save.py --batch 8

One process trains 6.2M parameters on one thread, and checkpoints every 4 steps. `held` is the pause, relative to a step
without a checkpoint. `overlapping` is the step after a checkpoint, minus the pause, relative to the same. The first
checkpoint also allocates the staging buffers, and is reported separately. Prints one JSON line.
"""

import argparse
import json
import statistics
import tempfile
from pathlib import Path

import torch
from step import BackgroundLoadMeter, Workload, make_corpus, settings

from outlast.events import EventLog, read_events
from outlast.trainer import Trainer
from outlast.trainer.config import load_config

INTERVAL = 4


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--batch", type=int, default=8, help="sequences of 256 tokens per step")
    parser.add_argument("--saves", type=int, default=10, help="number of checkpoints to measure")
    options = parser.parse_args()
    torch.set_num_threads(1)
    work = Workload(batch=options.batch, steps=INTERVAL * (options.saves + 2))
    with tempfile.TemporaryDirectory(prefix="outlast_save_") as out:
        run = Path(out) / "run"
        make_corpus(Path(out), work.vocab)
        args = [*settings(work, Path(out) / "corpus"), "--checkpoint.enable", f"--checkpoint.interval={INTERVAL}"]
        config = load_config(None, [*args, f"--job.run_dir={run}"])
        meter = BackgroundLoadMeter()
        trainer = Trainer(config, EventLog(run, "g0.save", group=0, life="save", rank=0))
        trainer.train()
        others = meter.share()
        events = read_events(run)
    seconds = {e["step"]: e["seconds"] for e in events if e["kind"] == "commit"}
    first, *checkpoints = [e for e in events if e["kind"] == "checkpoint" and e["step"] < work.steps]
    undisturbed = [s for step, s in seconds.items() if step > INTERVAL and step % INTERVAL in (0, INTERVAL - 1)]
    step = statistics.median(undisturbed)
    pause_s = statistics.median(e["held"] for e in checkpoints)
    print(
        json.dumps(
            {
                "held": round(pause_s / step, 4),
                "overlapping": round(
                    statistics.median(seconds[e["step"] + 1] - e["held"] for e in checkpoints) / step, 3
                ),
                "held_s": round(pause_s, 4),
                "first_held_s": round(first["held"], 4),
                "write_s": round(statistics.median(e["seconds"] for e in checkpoints), 3),
                "step_s": round(step, 4),
                "spread": [round(min(undisturbed) / step, 3), round(max(undisturbed) / step, 3)],
                "megabytes": round(first["bytes"] / 1e6, 1),
                "parameters": sum(p.numel() for p in trainer.params),
                "batch": options.batch,
                "saves": len(checkpoints),
                "others": others,
            }
        )
    )


if __name__ == "__main__":
    main()
