"""Measure the CPU time that `outlast launch` adds to each step of an unmodified Lightning script.

    python -m bench lightning_step [--model mlp|resnet|lora] [--turns 30] [--accumulation 1] [--groups 1]

Trains a classifier with a torchmetrics object on one thread. `mlp` has three layers with BatchNorm, and shows the fixed
cost of a step. `resnet` is ResNet-18. `lora` has the 2,665 modules of a 7B Llama with LoRA, but a width of 16, and
shows the cost that grows with the number of modules. Of several groups, the leader is measured. The plain and the
launched scripts take turns. Prints one line:

    plain, alone, float   median CPU time of a step in milliseconds: `python`, `outlast launch` without flags, and
                          `outlast launch --data-parallel 1`
    NAME_ratio            relative to the plain steps of the same turn: median, first and third quartile
"""

import argparse
import json
from pathlib import Path

from bench.common.cpu_time_comparison import measure_turns, summarize_turns

STEPS_PER_TURN = {"mlp": 20, "resnet": 1, "lora": 2}
"""A turn must be much longer than a tick of the CPU clock, which may be 10 ms."""


def main() -> None:
    """Run the benchmark, and print its result."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", choices=STEPS_PER_TURN, default="mlp", help="the network")
    parser.add_argument("--turns", type=int, default=30, help="turns of each process, at least 5")
    parser.add_argument("--accumulation", type=int, default=1, help="batches per step")
    parser.add_argument("--groups", type=int, default=1, help="groups that divide the batches of a step")
    args = parser.parse_args()
    script = Path(__file__).with_name("lightning_step_training.py").read_text()
    steps_per_turn = STEPS_PER_TURN[args.model]
    arguments = [args.model, args.turns * steps_per_turn, steps_per_turn, args.accumulation]
    flags = ["--data-parallel=1", f"--groups={args.groups}", f"--fault_tolerance.min_replica_size={args.groups}"]
    seconds = measure_turns(script, arguments, {"plain": None, "alone": [], "float": flags}, args.turns)
    print(json.dumps(summarize_turns(seconds, steps_per_turn) | vars(args)))


if __name__ == "__main__":
    main()
