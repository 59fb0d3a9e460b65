"""`catalog_entry.py KIND/NAME WAY`: train one entry of `support/catalog/`, and write its weights and logs.

WAY is one of:
    plain        Without outlast. The run also observes whether its steps draw random numbers.
    undisturbed  With `survive`.
    stopped      The same, but the first process in this directory gets SIGTERM.
    launched     With `survive` and more steps.
    killed       The same, but the first leader is killed, and microbatches are slow enough to be worth dividing.
    alone        Without `survive`. The run gets SIGTERM and later SIGKILL, each once in the parent directory.
"""

import json
import os
import random
import signal
import sys
import time
from pathlib import Path

import numpy as np
import torch
from catalog.kinds import load_kind
from catalog.verdict import FAULT_STEP_LINE
from safetensors.torch import save_file
from struck import mark

FAULT_MARKER = Path("had-fault")
MICROBATCH_S = 0.5


class Observer:
    """Injects the fault. It changes its attributes only in a plain run, so outlast has nothing of it to restore."""

    def __init__(self, way: str, fault_step: int) -> None:
        self.way, self.fault_step = way, fault_step
        self.rng_states, self.draws_random_numbers = (), False

    def before_batches(self) -> None:
        if self.way == "plain":
            self.rng_states = rng_states()

    def after_batches(self) -> None:
        if self.way == "plain":
            self.draws_random_numbers |= rng_states() != self.rng_states

    def after_step(self, step: int) -> None:
        number = {self.fault_step - 2: signal.SIGTERM, self.fault_step + 1: signal.SIGKILL}.get(step)
        if self.way == "alone" and number and not Path("..", number.name).exists():
            mark(Path("..", number.name))
            os.kill(os.getpid(), number)
        if step != self.fault_step or FAULT_MARKER.exists():
            return
        print(FAULT_STEP_LINE, flush=True)
        if self.way == "stopped" or (self.way == "killed" and os.environ["OUTLAST_GROUP"] == "0"):
            mark(FAULT_MARKER)
            os.kill(os.getpid(), signal.SIGTERM if self.way == "stopped" else signal.SIGKILL)


def rng_states() -> tuple:
    _, keys, position, *_ = np.random.get_state()
    return torch.get_rng_state().numpy().tobytes(), keys.tobytes(), position, random.getstate()


def weights_of(model: torch.nn.Module) -> dict[str, torch.Tensor]:
    tensors = {name: value for name, value in model.state_dict().items() if torch.is_tensor(value)}
    return {name: value.clone(memory_format=torch.contiguous_format) for name, value in tensors.items()}


def main(entry: str, way: str) -> None:
    for seed in (random.seed, np.random.seed, torch.manual_seed):
        seed(0)
    kind, name = entry.split("/")
    training = load_kind(kind).build(name)
    observer = Observer(way, training.fault_step)
    initial = weights_of(training.model) if way == "plain" else {}
    if way in ("launched", "killed"):
        training.extend()
    if way not in ("plain", "alone"):
        training.survive()
    if way == "killed":
        training.model.register_forward_hook(lambda model, *_: time.sleep(MICROBATCH_S * model.training))

    logs = training.train(observer)
    if not training.is_leader():
        return

    weights = weights_of(training.model)
    if way == "plain":  # or the comparisons would prove nothing
        assert all(p.isfinite().all() for p in training.model.parameters()), "the weights aren't finite"
        assert any(not torch.equal(weights[key], initial[key]) for key in initial), "no weight has changed"
    save_file(weights, "weights.safetensors")
    Path("result.json").write_text(json.dumps({"logs": logs, "draws_random_numbers": observer.draws_random_numbers}))


if __name__ == "__main__":
    main(*sys.argv[1:])
