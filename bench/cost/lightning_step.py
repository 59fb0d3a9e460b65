"""Measure the CPU time that `outlast launch` adds to each step of an unmodified Lightning script.

    python -m bench lightning_step [--model mlp|resnet] [--turns 30] [--accumulation 1]

Trains a classifier with BatchNorm and a torchmetrics object on one group and one thread: a perceptron of three layers,
whose step shows the fixed cost, or ResNet-18. The two processes take turns. Prints one line:

    plain, float   median CPU time of a step in milliseconds: `python`, and `outlast launch --data-parallel 1`
    float_ratio    relative to the plain steps of the same turn: median, first and third quartile
"""

import argparse
import json
from pathlib import Path

from bench.common.cpu_time_comparison import measure_turns, summarize_turns

FLAGS = {"plain": None, "float": ["--data-parallel=1"]}
"""The launcher's flags for each variant."""
STEPS_PER_TURN = {"mlp": 20, "resnet": 1}
"""A turn must be much longer than a tick of the CPU clock, which may be 10 ms."""


def main() -> None:
    """Run the benchmark, and print its result."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", choices=STEPS_PER_TURN, default="mlp", help="the network")
    parser.add_argument("--turns", type=int, default=30, help="turns of each process, at least 5")
    parser.add_argument("--accumulation", type=int, default=1, help="batches per step")
    args = parser.parse_args()
    script = Path(__file__).with_name("lightning_step_training.py").read_text()
    steps_per_turn = STEPS_PER_TURN[args.model]
    arguments = [args.model, args.turns * steps_per_turn, steps_per_turn, args.accumulation]
    seconds = measure_turns(script, arguments, FLAGS, args.turns)
    print(json.dumps(summarize_turns(seconds, steps_per_turn) | vars(args)))


if __name__ == "__main__":
    main()
