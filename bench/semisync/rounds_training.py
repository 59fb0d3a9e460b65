"""One group of `rounds.py`: `rounds_training.py SYSTEM METHOD GROUPS WIDTH ROUNDS DIRECTORY`.

It writes its measurements to `DIRECTORY/GROUP.json`.
"""

import ctypes
import json
import os
import resource
import statistics
import sys
import time
from collections.abc import Callable, Iterator
from itertools import pairwise
from pathlib import Path

import psutil
import torch
import torchft
from torch import nn
from torchft.local_sgd import DiLoCo, LocalSGD

import outlast

SYNC_STEPS, NUM_LAYERS, WARM_UP_ROUNDS = 2, 4, 2
TENSORS = 0
"""The kind of allocation in memory_counter.c."""


class Meter:
    """Measures a process's peak memory, and its CPU time outside the inner steps' own computation."""

    def __init__(self) -> None:
        self.base_bytes = psutil.Process().memory_info().rss
        self.compute_s = 0.0
        self.marks: list[float] = []
        self.resident_bytes = self.tensor_bytes = 0
        self._take_peak = ctypes.PyDLL(None).take_peak  # from memory_counter.c
        self._take_peak.restype = ctypes.c_long

    def compute(self, work: Callable[[], object]) -> None:
        """Run a part of an inner step, whose CPU time doesn't count."""
        began_at = time.thread_time()
        work()
        self.compute_s += time.thread_time() - began_at

    def watch(self, optimizer: torch.optim.Optimizer) -> None:
        """Leave out the optimizer's steps too. Call this first, so that the hooks of torchft do count."""
        began_at = [0.0]

        def before(*_: object) -> None:
            began_at[0] = time.thread_time()

        def after(*_: object) -> None:
            self.compute_s += time.thread_time() - began_at[0]

        optimizer.register_step_pre_hook(before)
        optimizer.register_step_post_hook(after)

    def begin_step(self, step: int) -> None:
        """Note the time and the memory, if a round begins with this step."""
        if (step - 1) % SYNC_STEPS == 0:
            self.marks.append(time.process_time() - self.compute_s)
            self.resident_bytes = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 - self.base_bytes
            self.tensor_bytes = max(self.tensor_bytes, self._take_peak(TENSORS))


def torchft_steps(
    method: str, groups: int, model: nn.Module, optimizer: torch.optim.Optimizer, steps: int
) -> Iterator[int]:
    """Yield the numbers of the inner steps, within torchft's context for a method."""
    store = torch.distributed.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    manager = torchft.Manager(
        torchft.ProcessGroupGloo(),
        model.load_state_dict,
        model.state_dict,
        min_replica_size=groups,
        use_async_quorum=False,
        store_addr="127.0.0.1",
        store_port=store.port,
        replica_id=os.environ["REPLICA_GROUP_ID"],
        hostname="127.0.0.1",
        init_sync=False,
    )
    if method == "diloco":
        outer_optimizer = torch.optim.SGD(model.parameters(), 0.7, momentum=0.9, nesterov=True)
        context = DiLoCo(manager, [model], optimizer, outer_optimizer, SYNC_STEPS)
    else:
        context = LocalSGD(manager, model, optimizer, SYNC_STEPS)
    with context:
        yield from range(1, steps + 1)
    if manager.current_step() != steps // SYNC_STEPS:
        raise RuntimeError(f"torchft has committed {manager.current_step()} rounds: expected {steps // SYNC_STEPS}")


def main(system: str, method: str, groups: str, width: str, rounds: str, directory: str) -> None:
    """Train, and write the measurements."""
    torch.set_num_threads(1)
    torch.optim.AdamW([nn.Parameter(torch.zeros(1))])  # its imports aren't memory per parameter
    meter, steps = Meter(), (WARM_UP_ROUNDS + int(rounds) + 1) * SYNC_STEPS
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(int(width), int(width), bias=False) for _ in range(NUM_LAYERS)))
    optimizer = torch.optim.AdamW(model.parameters(), 1e-4, fused=True)
    meter.watch(optimizer)

    def backward() -> None:
        meter.compute(lambda: model(torch.randn(2, int(width))).square().mean().backward())

    if system == "torchft":
        for step in torchft_steps(method, int(groups), model, optimizer, steps):
            meter.begin_step(step)
            backward()
            optimizer.step()
            meter.compute(optimizer.zero_grad)
    else:
        with outlast.run(directory, model, optimizer, steps=steps) as run:
            for step in run:
                meter.begin_step(step)
                for _ in step:
                    backward()
                optimizer.step()
                meter.compute(optimizer.zero_grad)
    num_parameters = sum(p.numel() for p in model.parameters())
    result = {
        "tensors": meter.tensor_bytes / num_parameters,
        "resident": meter.resident_bytes / num_parameters,
        "cpu_s": statistics.mean(after - before for before, after in pairwise(meter.marks[WARM_UP_ROUNDS:])),
    }
    group = os.environ["REPLICA_GROUP_ID" if system == "torchft" else "OUTLAST_GROUP"]
    Path(directory, f"{group}.json").write_text(json.dumps(result))


if __name__ == "__main__":
    main(*sys.argv[1:])
