"""Measure how the cost of a training step and of a heal depends on the size of the state's non-tensor part.

    python -m bench state_size [--scale 10]

At scale 10, prints one JSON line with:

    log_step_*     a transformers step with `logging_steps=1`, early in a run and after 100,000 log entries
    list_step_*    a custom loop's step, early in a run and with a list of 100,000 floats in `run.state`
    heal_*         a killed group's heal after 500,000 log entries, beside writing and reading the log as JSON
    tensors_*      a step of a model with 2,000 tensors of 4 elements and almost no arithmetic: SGD, 4 microbatches

Steps are in ms of CPU time, on one thread. Each figure has the plain program beside it. `run_length.py` calls
`measure`.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable
from itertools import pairwise
from pathlib import Path
from typing import Any

LOG_ENTRIES, HEAL_ENTRIES, TENSORS = 10_000, 50_000, 200
"""The sizes at scale 1."""
STEPS = 40
"""The number of steps that are timed at each length of a history."""
MICROBATCHES = 4
HEAL_TIMEOUT_S = 400
ENV = {**os.environ, "OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"}


def median_ms(times: Iterable[float]) -> float:
    """Return the median interval between consecutive times in seconds, in milliseconds."""
    return 1000 * statistics.median(end - start for start, end in pairwise(times))


def log_entries(count: int) -> list[dict[str, float]]:
    """Return a `log_history` of the given length."""
    return [
        {"loss": 1.2345678 / i, "grad_norm": 1.23456789 / i, "learning_rate": 1e-5 / i, "epoch": i / 7, "step": i}
        for i in range(1, count + 1)
    ]


def make_trainer(directory: str, steps: int, callback: Any) -> Any:
    """Return a transformers `Trainer` for a linear model, which logs every step."""
    import torch
    from transformers import Trainer, TrainingArguments
    from transformers.trainer_callback import PrinterCallback

    class Model(torch.nn.Linear):
        def forward(self, x: torch.Tensor, labels: torch.Tensor) -> Any:  # pyright: ignore[reportIncompatibleMethodOverride]
            return {"loss": (super().forward(x).squeeze(-1) - labels).pow(2).mean()}

    torch.manual_seed(0)
    data: Any = [{"x": torch.full((4,), i / 7), "labels": torch.tensor(i / 7)} for i in range(64)]
    args = TrainingArguments(
        directory,
        max_steps=steps,
        logging_steps=1,
        save_steps=10**6,
        report_to=[],
        disable_tqdm=True,
        use_cpu=True,
        per_device_train_batch_size=2,
        gradient_accumulation_steps=2,
    )
    trainer = Trainer(Model(4, 1), args, train_dataset=data, callbacks=[callback])
    trainer.remove_callback(PrinterCallback)
    return trainer


def time_log_steps(directory: str, scale: int) -> dict[str, float]:
    """Time transformers steps before and after the log history grows, with and without outlast."""
    from transformers import TrainerCallback

    from outlast.hf import survive

    times = list[float]()

    class Timer(TrainerCallback):
        def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            if state.global_step == STEPS:
                state.log_history += log_entries(LOG_ENTRIES * scale)
            times.append(time.process_time())

    make_trainer(f"{directory}/plain", 2 * STEPS, Timer()).train()
    survive(make_trainer(f"{directory}/outlast", 2 * STEPS, Timer())).train()
    _, plain, early, late = (median_ms(times[i : i + STEPS]) for i in range(0, 4 * STEPS, STEPS))
    return {"log_step_plain_ms": plain, "log_step_early_ms": early, "log_step_late_ms": late}


def time_list_steps(directory: str, scale: int) -> dict[str, float]:
    """Time a custom loop's steps before and after a list in `run.state` grows."""
    import torch

    import outlast

    model, times = torch.nn.Linear(4, 1), list[float]()
    optimizer = torch.optim.AdamW(model.parameters())
    with outlast.run(directory, model, optimizer, steps=2 * STEPS, microbatches=MICROBATCHES) as run:
        losses = run.state.setdefault("losses", [])
        for step in run:
            for microbatch in step:
                microbatch.backward(model(torch.ones(4)).square().mean())
            optimizer.step()
            losses += [1 / i for i in range(1, LOG_ENTRIES * scale)] if step == STEPS else [step.loss]
            times.append(time.process_time())
    return {"list_step_early_ms": median_ms(times[:STEPS]), "list_step_late_ms": median_ms(times[STEPS:])}


def time_tensor_steps(directory: str, scale: int, steps: int = 20) -> dict[str, float]:
    """Time steps of a model with many tiny tensors. Plain steps alternate with outlast's, on a second model."""
    import torch

    import outlast

    def build() -> tuple[torch.nn.Module, torch.optim.Optimizer]:
        torch.manual_seed(0)
        model = torch.nn.ParameterList(torch.randn(4) for _ in range(TENSORS * scale))
        return model, torch.optim.SGD(model.parameters(), 1e-3)

    def loss(model: Any, number: int) -> torch.Tensor:
        return (torch.stack([*model.parameters()]) @ torch.full((4, 2), number % 7 / 7) - 1).square().mean()

    def plain_step(number: int) -> float:
        start = time.process_time()
        for i in range(MICROBATCHES):
            (loss(plain_model, number * MICROBATCHES + i) / MICROBATCHES).backward()
        plain_optimizer.step()
        plain_optimizer.zero_grad()
        return time.process_time() - start

    (plain_model, plain_optimizer), (model, optimizer) = build(), build()
    plain, times = list[float](), list[float]()
    with outlast.run(directory, model, optimizer, steps=steps, microbatches=MICROBATCHES) as run:
        for step in run:
            for microbatch in step:
                microbatch.backward(loss(model, microbatch.number))
            optimizer.step()
            optimizer.zero_grad()
            plain.append(plain_step(step))
            times.append(time.process_time() - sum(plain))
    plain_ms, outlast_ms = 1000 * statistics.median(plain[1:]), median_ms(times)
    return {"tensors_plain_ms": plain_ms, "tensors_outlast_ms": outlast_ms, "tensors_ratio": outlast_ms / plain_ms}


def train_for_heal(directory: str, scale: int) -> dict[str, float]:
    """Train slowly with a long log history, as one replica group."""
    from transformers import TrainerCallback

    from outlast.hf import survive

    class Late(TrainerCallback):
        def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            if state.global_step == 2:
                state.log_history += log_entries(HEAL_ENTRIES * scale)
            time.sleep(0.2)

    survive(make_trainer(directory, 10**4, Late())).train()
    return {}


def time_heal(directory: str, scale: int) -> dict[str, float]:
    """Kill one of two groups, and return the wall time of its heal. Time the log's JSON round trip for comparison."""
    launch = [sys.executable, "-m", "outlast.cli", "launch", __file__, "--groups=2", "--page=off"]
    launch += [f"--run-dir={directory}/run", "--chaos=kill g1 at step 6", "--", *worker_args("heal", directory, scale)]
    deadline, heals = time.monotonic() + HEAL_TIMEOUT_S, list[Any]()
    with subprocess.Popen(launch, env=ENV, stdout=subprocess.DEVNULL) as job:
        while not heals and job.poll() is None and time.monotonic() < deadline:
            time.sleep(0.5)
            lines = [
                line for path in Path(directory).glob("run/events/g1.*") for line in path.read_text().split("\n")[:-1]
            ]
            heals = [event for event in map(json.loads, lines) if event["kind"] == "heal"]
        job.terminate()
    if not heals:
        raise RuntimeError(f"the killed group didn't heal within {HEAL_TIMEOUT_S} s")
    entries, start = log_entries(HEAL_ENTRIES * scale), time.process_time()
    json.loads(json.dumps(entries))
    return {"heal_json_s": time.process_time() - start, "heal_s": heals[0]["seconds"]}


WORKERS = {"log": time_log_steps, "list": time_list_steps, "tensors": time_tensor_steps, "heal": train_for_heal}


def worker_args(name: str, directory: str, scale: int) -> list[str]:
    """Return the arguments with which this script runs one of `WORKERS`."""
    return [f"--worker={name}", f"--directory={directory}/{name}", f"--scale={scale}"]


def measure(scale: int) -> dict[str, float]:
    """Return the figures that the module's docstring lists, for sizes of `scale` tenths of those given there."""
    figures = dict[str, float]()
    with tempfile.TemporaryDirectory() as directory:
        for name in ("log", "list", "tensors"):
            command = [sys.executable, __file__, *worker_args(name, directory, scale)]
            figures |= json.loads(subprocess.check_output(command, env=ENV, text=True).splitlines()[-1])
        figures |= time_heal(directory, scale)
    return {name: round(value, 2) for name, value in figures.items()}


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--scale", type=int, default=10, help="The sizes, in tenths of those above.")
    parser.add_argument("--worker", choices=WORKERS, help=argparse.SUPPRESS)
    parser.add_argument("--directory", help=argparse.SUPPRESS)
    options = parser.parse_args()
    result = WORKERS[options.worker](options.directory, options.scale) if options.worker else measure(options.scale)
    print(json.dumps(result))
