"""The processes that memory.py measures: a training loop with and without outlast, and the built-in trainer."""

import ctypes
import json
import os
import re
import sys
import threading
import time
from contextlib import nullcontext
from functools import cache
from inspect import signature
from pathlib import Path
from typing import Any

import torch
import torch._dynamo  # optimizers import it, which would count as their memory
import torch.distributed as dist
import torch.nn.functional as F
from torch import Tensor, nn
from torch.distributed.fsdp import fully_shard

import outlast
from outlast.core.events import last_commit
from outlast.core.replication.healing.recovery import Recovery
from outlast.trainer import Trainer
from outlast.utils.host import memory

SAMPLE_S = 0.02
LAG_STEPS, MAX_LAG_S = 4, 15.0


def delay_first_heal(run_dir: Path) -> None:
    """Make a joiner as late as on a slow link, so that its donor keeps updates and reaches a checkpoint meanwhile."""
    fetch_state = Recovery.fetch_state

    def fetch_late(recovery: Recovery, request: Any) -> Any:
        Recovery.fetch_state, until = fetch_state, time.monotonic() + MAX_LAG_S
        while last_commit(run_dir) < request.step + LAG_STEPS and time.monotonic() < until:
            time.sleep(0.1)
        return fetch_state(recovery, request)

    Recovery.fetch_state = fetch_late  # pyright: ignore[reportAttributeAccessIssue]


@cache
def record_peaks() -> Path:
    """Start appending this process's peak memory in each interval to a file, and return the file's path."""
    memory._advise_huge_pages = lambda *_: None  # it allocates a large block that it never touches
    take_peak = ctypes.PyDLL(None).take_peak  # from memory_counter.c
    take_peak.restype = ctypes.c_long
    path = Path(os.environ["BENCH_MEMORY_DIR"], f"{os.getpid()}.peaks")
    out = path.open("w", buffering=1)
    delay_first_heal(path.parent / "run")

    def take() -> list[float]:
        resident_kb = re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[0]
        Path("/proc/self/clear_refs").write_text("5")  # resets VmHWM
        return [take_peak(0), take_peak(1), 1024 * int(resident_kb)]

    def record() -> None:
        out.write(json.dumps([time.time(), *take()]) + "\n")

    def keep_recording() -> None:
        while True:
            time.sleep(SAMPLE_S)
            record()

    take()  # discards the peak of the imports
    record()
    threading.Thread(target=keep_recording, daemon=True).start()
    return path


def __getattr__(name: str) -> type[Trainer]:
    """Start recording when a rank loads `RecordedTrainer`. That is no subclass, since subclasses get extra checks."""
    if name != "RecordedTrainer":
        raise AttributeError(name)
    record_peaks()
    return Trainer


class Block(nn.Module):
    """A residual feed-forward block with as many parameters as a transformer block."""

    def __init__(self, dim: int) -> None:
        super().__init__()
        self.norm = nn.RMSNorm(dim)
        self.layers = nn.Sequential(nn.Linear(dim, 4 * dim), nn.GELU(), nn.Linear(4 * dim, dim))
        self.mix = nn.Sequential(*(nn.Linear(dim, dim) for _ in range(4)))

    def forward(self, x: Tensor) -> Tensor:
        return x + self.mix(self.layers(self.norm(x)))


def train(features: list[str], dim: int, layers: int, vocab: int, pad_s: float, run_options: dict[str, Any]) -> None:
    """Train a model with fused AdamW, as the `features` in a case's name say."""
    torch.set_num_threads(1)
    torch.manual_seed(0)
    if "ddp" in features or "fsdp" in features:
        dist.init_process_group("gloo")
    path = record_peaks()
    torch.set_default_dtype(torch.bfloat16 if "bf16" in features else torch.float32)
    blocks = [Block(dim) for _ in range(layers)]
    model: Any = nn.Sequential(nn.Embedding(vocab, dim), *blocks, nn.Linear(dim, vocab))
    torch.set_default_dtype(torch.float32)
    path.with_suffix(".parameters").write_text(str(sum(p.numel() for p in model.parameters())))
    if "fsdp" in features:
        for module in (*blocks, model):
            fully_shard(module)
    if "ddp" in features:
        model = nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(model.parameters(), 1e-4, fused=True)

    def loss() -> Tensor:
        time.sleep(pad_s)
        tokens = torch.randint(vocab, (3,))
        return F.cross_entropy(model(tokens[:-1]).float(), tokens[1:])

    if "run" not in features:
        for _ in range(3):
            with model.no_sync() if "ddp" in features else nullcontext():
                loss().backward()
            loss().backward()
            optimizer.step()
            optimizer.zero_grad()
        time.sleep(2 * SAMPLE_S)  # so that the last step is recorded
        return
    if not {"unfolded", "float"} & {*features} and "accumulate_in_backward" in signature(outlast.run).parameters:
        run_options["accumulate_in_backward"] = True
    with outlast.run(str(path.parent / "run"), model, optimizer, exact="float" not in features, **run_options) as run:
        for step in run:
            for microbatch in step:
                microbatch.backward(loss(), 2)
            optimizer.step()
            optimizer.zero_grad()


if __name__ == "__main__":
    train(**json.loads(sys.argv[1]))
