"""Count the kernel launches and waits for the GPU in a step of an unmodified QLoRA script, with and without outlast.

    python -m bench kernel_launches [VARIANT ...] [--steps 14] [--layers 32] [--width 32]

Trains a Llama with 4-bit weights and LoRA on every linear layer with transformers' Trainer, two microbatches per step,
on the tests' simulated GPU. Needs bitsandbytes. Its CUDA kernels can't run there, so their PyTorch versions do, and
each call counts as one launch. The `_foreach` operators of clipping count as on CUDA. Prints one JSON line with these
entries for each variant:

    launches, waits   the mean per step of all threads, over the last ten steps, which include a digest
    ratio             the launches relative to those of `plain`
    waits_in          the waits per step outside the model, by the innermost function of outlast

The variants are `plain` (no launcher), `float` and `exact`, which are kinds of accumulation. The simulator has no
Triton, so exact accumulation and hashes take more launches than on a real GPU.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from collections import Counter
from pathlib import Path
from typing import Any

from bench import ROOT

FLAGS = {"plain": None, "float": "--training.accumulation=float", "exact": "--training.accumulation=exact"}
OFFLINE = {"HF_HUB_OFFLINE": "1", "USE_HUB_KERNELS": "0"}
COUNTED_STEPS = 10


def measure(variant: str, sizes: dict[str, int]) -> dict[str, Any]:
    """Run the script, and return its counts per step."""
    script, flag = str(Path(__file__).with_name("kernel_launches_training.py")), FLAGS[variant]
    options = ["--run-dir=run", "--page=off", "--survive=untracked=launches_counter"]
    command = ["-m", "outlast.cli", "launch", script, flag, *options, "--"] if flag else [script]
    path = os.pathsep.join(filter(None, [str(ROOT / "tests/support/simgpu/site"), os.getenv("PYTHONPATH")]))
    with tempfile.TemporaryDirectory(prefix="outlast-launches-") as directory:
        subprocess.run(
            [sys.executable, *command, *map(str, sizes.values())],
            cwd=directory,
            env=os.environ | OFFLINE | {"PYTHONPATH": path, "OMP_NUM_THREADS": "1"},
            stdout=sys.stderr,
            check=True,
            timeout=1800,
        )
        steps = [json.loads(line) for line in Path(directory, "counts").read_text().splitlines()]
    first, last = steps[-1 - COUNTED_STEPS], steps[-1]
    waits_in = Counter(last["waits_in"]) - Counter(first["waits_in"])
    result = {key: (last[key] - first[key]) / COUNTED_STEPS for key in ("launches", "waits")}
    return result | {"waits_in": {name: count / COUNTED_STEPS for name, count in waits_in.most_common()}}


def main() -> None:
    """Run the benchmark, and print its result."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("variants", nargs="*", default=[*FLAGS], metavar="VARIANT", help=f"default: {' '.join(FLAGS)}")
    parser.add_argument("--steps", type=int, default=14, help=f"steps per run, more than {COUNTED_STEPS}")
    parser.add_argument("--layers", type=int, default=32, help="number of transformer layers")
    parser.add_argument("--width", type=int, default=32, help="model dimension")
    args = parser.parse_args()
    if not set(args.variants) <= set(FLAGS) or args.steps <= COUNTED_STEPS:
        parser.error(f"expected variants among {', '.join(FLAGS)}, and more than {COUNTED_STEPS} steps")
    sizes = {"steps": args.steps, "layers": args.layers, "width": args.width}
    results = {variant: measure(variant, sizes) for variant in args.variants}
    for result in results.values() if "plain" in results else ():
        result["ratio"] = round(result["launches"] / results["plain"]["launches"], 3)
    print(json.dumps(results | sizes))


if __name__ == "__main__":
    main()
