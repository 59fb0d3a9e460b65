"""Measure the CPU time that `outlast launch` adds to each step of an unmodified LoRA script with many small layers.

    python -m bench lora [--rounds 1] [--steps 40] [--layers 32] [--width 32]

Trains a Llama with LoRA on every linear layer with transformers' Trainer: two microbatches per step, one group, one
thread. The layers are so narrow that a step is almost all Python, which is the part that a GPU can't hide. The
variants' processes take turns step by step, because a shared machine's speed varies within seconds. Prints one line:

    plain, alone, float, exact   median CPU time of a step in milliseconds: `python`, `outlast launch` without flags,
                                 and the integration with float or exact accumulation
    NAME_ratio                   relative to the plain step of the same turn: median, first and third quartile
"""

import argparse
import json

from bench.common.cpu_time_comparison import measure_turns, summarize_turns

FLAGS = {"plain": None, "alone": [], "float": ["--data-parallel=1"], "exact": ["--training.accumulation=exact"]}
"""The launcher's flags for each variant."""

SCRIPT = """
import os, sys, time
import torch
from transformers import Trainer, TrainerCallback

from bench.cost.lora_workload import add_lora, make_arguments, make_data, make_llama

steps, layers, width = map(int, sys.argv[1:])


class Clock(TrainerCallback):
    def on_step_end(self, args, state, control, **kwargs):
        self.write_time()
        while not os.path.exists(f"turn-{state.global_step}"):
            time.sleep(0.01)
        self.write_time()

    def write_time(self):
        with open("times", "a") as file:
            print(time.process_time(), file=file)


torch.manual_seed(0)
model = add_lora(make_llama(layers, width))
data, arguments = make_data(steps), make_arguments(steps, use_cpu=True)
Trainer(model, arguments, train_dataset=data, callbacks=[Clock()]).train()
"""


def main() -> None:
    """Run the benchmark, and print its result."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=1, help="number of runs of each variant")
    parser.add_argument("--steps", type=int, default=40, help="steps per run")
    parser.add_argument("--layers", type=int, default=32, help="number of transformer layers")
    parser.add_argument("--width", type=int, default=32, help="model dimension")
    args = parser.parse_args()
    sizes = {"steps": args.steps, "layers": args.layers, "width": args.width}
    times: dict[str, list[float]] = {variant: [] for variant in FLAGS}
    for _ in range(args.rounds):
        for variant, seconds in measure_turns(SCRIPT, [*sizes.values()], FLAGS, args.steps).items():
            times[variant] += seconds
    print(json.dumps(summarize_turns(times) | {"rounds": args.rounds} | sizes))


if __name__ == "__main__":
    main()
