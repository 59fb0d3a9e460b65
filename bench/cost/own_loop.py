"""Measure what outlast costs a script that has its own loop: in each step, and to resume late in a long epoch.

    python -m bench own_loop resnet|lora [--turns 60]
    python -m bench own_loop trainer [--turns 20] [--layers 8] [--accumulation 2]
    python -m bench own_loop resume [--batches 100000]

`resnet` trains ResNet-18 on batches of four 32x32 images. `lora` trains adapters on a Llama with 32 layers of width 16,
whose arithmetic is negligible. The plain script and one under `outlast launch` take turns of four steps. Prints one
JSON line, with the median CPU time per step of each in milliseconds, and the median and quartiles of their ratio.

`trainer` runs transformers' `Trainer`, whose update is inside three loops. A turn is one step
of a narrow Llama, which also sleeps for 2.1 s. It prints the same figures, and the median and the mean of the CPU time
that outlast adds to a step. The mean includes the steps at powers of two, after which the script is examined.

`resume` stops a loop over a shuffled loader in its 10th batch, and in the 10th from its end. It prints `early_s`,
`late_s` and their `ratio`: the CPU time of a whole launch that resumes and makes one step, with all of its processes.
"""

import argparse
import json
import os
import resource
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

from bench.common.cpu_time_comparison import measure_turns, summarize_turns

STEPS_PER_TURN = 4
END_TURN = """
import os, time
def end_turn(turn):
    with open("times", "a", buffering=1) as times:
        print(time.process_time(), file=times)
        while not os.path.exists(f"turn-{turn}"):
            time.sleep(0.01)
        print(time.process_time(), file=times)
"""
STEPS = """
import sys, torch, transformers
from torch.utils.data import DataLoader
kind, steps, steps_per_turn = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
torch.manual_seed(0)
if kind == "resnet":
    sizes = {"depths": [2, 2, 2, 2], "hidden_sizes": [64, 128, 256, 512], "layer_type": "basic", "num_labels": 10}
    model = transformers.ResNetForImageClassification(transformers.ResNetConfig(**sizes))
    optimizer, size, parts = torch.optim.SGD(model.parameters(), 0.001, momentum=0.9), 4, 1
    rows = [{"pixel_values": torch.randn(3, 32, 32), "labels": i % 10} for i in range(size * steps)]
else:
    import peft
    sizes = {"num_hidden_layers": 32, "hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2}
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(**sizes, vocab_size=32))
    model = peft.get_peft_model(model, peft.LoraConfig(r=2, target_modules="all-linear"))
    optimizer, size, parts = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], fused=True), 1, 2
    rows = [{"input_ids": ids, "labels": ids} for ids in torch.randint(32, (parts * steps, 4))]
for i, batch in enumerate(DataLoader(rows, size, shuffle=True), 1):
    model(**batch).loss.backward()
    if i % parts == 0:
        optimizer.step()
        optimizer.zero_grad()
    if i % (parts * steps_per_turn) == 0:
        end_turn(i // (parts * steps_per_turn))
"""
TRAINER = """
import sys, torch, transformers
steps, layers, accumulation = map(int, sys.argv[1:])
torch.manual_seed(0)
sizes = {"num_hidden_layers": layers, "hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2}
model = transformers.LlamaForCausalLM(transformers.LlamaConfig(**sizes, vocab_size=32))
rows = [{"input_ids": ids, "labels": ids} for ids in torch.randint(32, (1000, 4))]
class Turns(transformers.TrainerCallback):
    def on_step_begin(self, *_, **__):
        time.sleep(2.1)
    def on_step_end(self, args, state, control, **_):
        end_turn(state.global_step)
arguments = transformers.TrainingArguments(
    "out", max_steps=steps, per_device_train_batch_size=1, gradient_accumulation_steps=accumulation,
    save_strategy="no", use_cpu=True, disable_tqdm=True, report_to=[],
)
transformers.Trainer(model, arguments, train_dataset=rows, callbacks=[Turns()]).train()
"""
RESUME = """
import os, signal, sys, torch
from torch.utils.data import DataLoader
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.0)
for i, batch in enumerate(DataLoader(range(8 * int(sys.argv[1])), 8, shuffle=True)):
    if i == 0 or i >= int(os.environ["STOP_AT"]):
        model(batch[:1].float()).backward()
        optimizer.step()
    if i >= int(os.environ["STOP_AT"]):
        os.kill(os.getpid(), signal.SIGTERM)
"""
LAUNCH = (sys.executable, "-m", "outlast.cli", "launch", "train.py", "--data-parallel=1", "--run-dir=run", "--page=off")


def run(directory: str, *command: object, code: int = 0, **env: str) -> float:
    """Run a command, and return the CPU time of all its processes."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    env = os.environ | {"OMP_NUM_THREADS": "1", **env}
    done = subprocess.run([*map(str, command)], cwd=directory, env=env, capture_output=True, text=True, check=False)
    assert done.returncode == code, done.stdout + done.stderr
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def time_resume(batches: int, position: int) -> float:
    """Return the seconds of a launch that resumes at a position, and stops again."""
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "train.py").write_text(RESUME)
        run(directory, *LAUNCH, "--", batches, code=143, STOP_AT=str(position))
        return run(directory, *LAUNCH, "--", batches, code=143, STOP_AT=str(position))


def time_trainer(turns: int, layers: int, accumulation: int) -> dict[str, object]:
    """Return the CPU time of a `Trainer`'s long steps, and how much of it outlast adds, in milliseconds."""
    variants = {"plain": None, "launched": []}
    seconds = measure_turns(END_TURN + TRAINER, [turns, layers, accumulation], variants, turns)
    added = [1e3 * (launched - plain) for launched, plain in zip(seconds["launched"], seconds["plain"], strict=True)]
    figures = {"added": round(statistics.median(added), 1), "mean_added": round(statistics.mean(added), 1)}
    return summarize_turns(seconds) | figures


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("kind", choices=("resnet", "lora", "trainer", "resume"))
    parser.add_argument("--turns", type=int, help="default: 60, or 20 for the trainer")
    parser.add_argument("--layers", type=int, default=8, help="of the trainer's model")
    parser.add_argument("--accumulation", type=int, default=2, help="the trainer's microbatches per step")
    parser.add_argument("--batches", type=int, default=100_000)
    args = parser.parse_args()
    if args.kind == "resume":
        early_s, late_s = (time_resume(args.batches, position) for position in (10, args.batches - 10))
        result = {"early_s": round(early_s, 3), "late_s": round(late_s, 3), "ratio": round(late_s / early_s, 3)}
    elif args.kind == "trainer":
        result = time_trainer(args.turns or 20, args.layers, args.accumulation)
    else:
        turns = args.turns or 60
        arguments = [args.kind, turns * STEPS_PER_TURN, STEPS_PER_TURN]
        seconds = measure_turns(END_TURN + STEPS, arguments, {"plain": None, "launched": ["--data-parallel=1"]}, turns)
        result = summarize_turns(seconds, STEPS_PER_TURN)
    print(json.dumps({"kind": args.kind} | result))


if __name__ == "__main__":
    main()
