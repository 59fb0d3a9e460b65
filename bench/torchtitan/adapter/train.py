"""Run one torchtitan trainer process on CPU, and log its steps. bench/torchtitan/installation.py builds the command:

    PEER_WORKLOAD=JSON torchrun ... train.py DIRECTORY GROUP

The files in this directory import nothing from outlast but its example's CPU workarounds.
"""

import json
import os
import sys
import time
from pathlib import Path

from job_config import benchmark
from torchtitan.observability.structured_logger import init_structured_logger
from torchtitan.tools.logging import init_logger


class StepLog:
    """Writes one JSON line at startup and one after each step, to `DIRECTORY/steps/gGROUP.PID.jsonl`.

    Every line has `t` (Unix time) and `pid`. A step's line adds `participants` (the number of groups). With torchft it
    also has `step`, `batches_committed` and `checksum` (the sum of the first parameter's absolute values).
    """

    def __init__(self, directory, group):
        self.path = directory / "steps" / f"g{group}.{os.getpid()}.jsonl"
        self.path.parent.mkdir(parents=True, exist_ok=True)
        self.write()

    def write(self, **fields):
        with self.path.open("a") as file:
            print(json.dumps({"t": time.time(), "pid": os.getpid(), **fields}), file=file)

    def attach(self, trainer, fault_tolerant):
        """Wrap the trainer's `train_step` so that each call is logged."""
        train_step = trainer.train_step

        def logged_train_step(*args, **kwargs):
            train_step(*args, **kwargs)
            self.write(**(torchft_fields(trainer) if fault_tolerant else {"participants": 1}))

        trainer.train_step = logged_train_step


def torchft_fields(trainer):
    """Return the step's fields for a fault-tolerant trainer."""
    manager = trainer.ft_manager.manager
    weight = next(trainer.model_parts[0].parameters()).detach()
    local_weight = weight.to_local() if hasattr(weight, "to_local") else weight
    return {
        "participants": manager.num_participants(),
        "step": manager.current_step(),
        "batches_committed": manager.batches_committed(),
        "checksum": local_weight.float().abs().sum().item(),
    }


def main():
    directory, group = Path(sys.argv[1]), int(sys.argv[2])
    log = StepLog(directory, group) if os.environ["RANK"] == "0" else None
    config = benchmark(group, directory / "dump")
    init_logger()
    init_structured_logger(
        source="training", output_dir=config.dump_folder, enable=config.debug.enable_structured_logging
    )
    trainer = config.build()
    if log:
        log.attach(trainer, fault_tolerant=hasattr(config, "fault_tolerance"))
    try:
        trainer.train()
    finally:
        trainer.close()


if __name__ == "__main__":
    main()
