"""Measure what a checkpoint costs once a script has written many small files, which its store already has.

    python -m bench many_outputs [--files 1000 10000] [--dataset-files 0]

Launches a tiny loop with a directory as its store, and prints one JSON line with these values for each number of files:

    unchanged_*    the CPU seconds of the training process and of the launcher for a step with a checkpoint
    one_new_*      the same if the script writes one more file in each step
    journal_kb     the size of the host's journal at the end
    ending_s       the wall time from the script's last line to the launcher's exit

With `--dataset-files`, that many files lie in the working directory from the start, and before training the script
unpacks as many into the directory that it creates for its data.

The times are medians of five checkpoints, and include the wait until the store has the checkpoint.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

TIMEOUT_S = 1800
SCRIPT = """
import json, os, sys, time, pathlib, psutil, torch, outlast

num_files, times = int(sys.argv[1]), []
launcher = next(each for each in psutil.Process().parents() if each.ppid() == int(sys.argv[2]))
for number in range(int(sys.argv[3])):
    if not number % 1000:
        os.makedirs(f"data/{number // 1000}")
    pathlib.Path(f"data/{number // 1000}/{number}.jpg").touch()
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
with outlast.run("run", model, optimizer, steps=16, checkpoint_every=1) as run:
    for step in run:
        for microbatch in step:
            model(torch.randn(4, 4)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        if step == 1:
            os.mkdir("samples")
            for number in range(num_files):
                pathlib.Path(f"samples/{number}.txt").write_text("a generated text")
        while step > 2 and not (
            os.path.exists(f"store/checkpoints/step-{int(step) - 1:08}/manifest.json")
            and os.path.exists(f"store/outputs/samples/{num_files - 1}.txt")
        ):
            time.sleep(0.1)
        times.append((time.process_time(), sum(launcher.cpu_times()[:2])))
        if step > 10:
            pathlib.Path(f"samples/step-{int(step)}.txt").write_text("a generated text")
pathlib.Path("times.json").write_text(json.dumps(times))
"""


def measure(num_files: int, num_dataset_files: int) -> dict[str, float]:
    """Launch the script, and return its figures."""
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "train.py").write_text(SCRIPT)
        for number in range(num_dataset_files):
            Path(directory, f"{number}.jpg").touch()
        command = [sys.executable, "-m", "outlast.cli", "launch", "train.py", "--groups=1", "--page=off"]
        command += ["--run-dir=run", "--checkpoint.store=store", "--checkpoint.async_mode=disabled"]
        command += ["--", str(num_files), str(os.getpid()), str(num_dataset_files)]
        subprocess.run(command, cwd=directory, check=True, stdout=sys.stderr, timeout=TIMEOUT_S)
        ending_s = time.time() - Path(directory, "times.json").stat().st_mtime
        times = json.loads(Path(directory, "times.json").read_text())
        figures = {
            "journal_kb": round(sum(each.stat().st_size for each in Path(directory).glob("run/written/*")) / 1e3, 1),
            "ending_s": round(ending_s, 1),
        }
    for case, steps in {"unchanged": range(6, 11), "one_new": range(11, 16)}.items():
        for column, process in enumerate(("training", "launcher")):
            seconds = statistics.median(times[step][column] - times[step - 1][column] for step in steps)
            figures[f"{case}_{process}_s"] = round(seconds, 3)
    return figures


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--files", type=int, nargs="+", default=[1000, 10_000], help="the numbers of files")
    parser.add_argument("--dataset-files", type=int, default=0, help="the number of files in each dataset")
    args = parser.parse_args()
    print(json.dumps({num_files: measure(num_files, args.dataset_files) for num_files in args.files}))


if __name__ == "__main__":
    main()
