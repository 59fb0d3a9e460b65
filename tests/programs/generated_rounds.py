"""A generated program for LocalSGD and DiLoCo: `generated_rounds.py SEED`.

The seed draws the method's settings, the kinds of tensors in the model, the optimizer, evaluations and a stop. Each
process saves the weights that it evaluates, and those that it ends with, in the working directory.
"""

import os
import random
import signal
import sys
from dataclasses import dataclass
from pathlib import Path

import torch
from struck import mark
from torch import nn

WIDTH, NUM_BLOCKS, GROUPS = 4, 4, 2
DTYPES = {"float32": torch.float32, "float64": torch.float64, "bfloat16": torch.bfloat16, "complex": torch.complex64}
EXTRAS = ("frozen", "tied", "mask", "norm", "counter", "flags", "infinite parameter")


@dataclass(frozen=True)
class Program:
    """A drawn program. `stop` is the step in which both groups get SIGTERM, before or after its evaluation."""

    method: str
    fragments: int
    round_steps: int
    delay: int
    steps: int
    microbatches: int
    dtypes: tuple[str, ...]
    extras: frozenset[str]
    has_momentum: bool
    evaluates: bool
    stop: tuple[int, str] | None

    @property
    def alpha(self):
        return 0.5 if self.delay else 0.0

    def flags(self):
        """Return the options of `outlast launch`."""
        settings = {
            "semi_sync_method": self.method,
            "sync_steps": self.fragments * self.round_steps,
            "num_fragments": self.fragments,
            "fragment_sync_delay": self.delay,
            "fragment_update_alpha": self.alpha,
            "min_replica_size": GROUPS,
        }
        flags = [f"--data-parallel={GROUPS}", *(f"--fault_tolerance.{key}={value}" for key, value in settings.items())]
        return flags + (
            ["--outer_optimizer.lr=0.8", "--outer_optimizer.momentum=0.5"] if self.method == "diloco" else []
        )


def draw(seed):
    rng = random.Random(seed)
    method, round_steps = ("diloco", "local_sgd")[seed % 2], rng.choice((2, 3))
    steps = rng.randint(4 * round_steps, 6 * round_steps)
    stop_step = rng.choice((round_steps, 2 * round_steps, round_steps + 1))
    dtypes = [name for name in DTYPES if name != "bfloat16" or seed % 4 == 2]  # it makes the comparison coarse
    return Program(
        method=method,
        fragments=(2, 4, 1)[seed % 3],
        round_steps=round_steps,
        delay=rng.choice((0, 0, 1)),
        steps=steps,
        microbatches=rng.choice((1, 2)),
        dtypes=tuple(rng.choice(dtypes) for _ in range(NUM_BLOCKS)),
        extras=frozenset(name for name in EXTRAS if rng.random() < 0.7),
        has_momentum=rng.random() < 0.5,
        evaluates=seed % 5 != 3,
        stop=(stop_step, rng.choice(("before", "after"))) if seed % 4 != 3 else None,
    )


class Model(nn.Module):
    def __init__(self, program):
        super().__init__()
        torch.manual_seed(0)
        self.extras = program.extras
        self.first = nn.Linear(WIDTH, WIDTH).requires_grad_("frozen" not in self.extras)
        self.blocks = nn.ModuleList(nn.Linear(WIDTH, WIDTH, dtype=DTYPES[name]) for name in program.dtypes)
        self.norm = nn.BatchNorm1d(WIDTH) if "norm" in self.extras else nn.Identity()
        self.last, self.head = nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH)
        if "tied" in self.extras:
            self.head.weight = self.last.weight
        if "mask" in self.extras:
            self.register_buffer("mask", torch.full((WIDTH, WIDTH), -torch.inf).triu(1))
        if "counter" in self.extras:
            self.register_buffer("counter", torch.tensor(2**60 + 1))
        if "flags" in self.extras:
            self.register_buffer("flags", torch.zeros(WIDTH, dtype=torch.bool))
        if "infinite parameter" in self.extras:
            self.prior = nn.Parameter(torch.tensor([0.0] * (WIDTH - 1) + [-torch.inf]))

    def forward(self, number):
        x = torch.randn(8, WIDTH, generator=torch.Generator().manual_seed(number))
        h = self.first(x)
        for block in self.blocks:
            out = block(h.to(block.weight.dtype))
            h = h + (out.abs() if out.is_complex() else out).float().tanh()
        h = self.head(self.last(self.norm(h)))
        if "mask" in self.extras:
            h = h @ self.mask.softmax(-1)
        if "infinite parameter" in self.extras:
            h = h + h * self.prior.softmax(-1)
        return (h - x).square().mean()

    def after_update(self, number):
        """Change the buffers that aren't statistics, given the step's last microbatch."""
        if "counter" in self.extras:
            self.counter += 1
        if "flags" in self.extras:
            self.flags[number % WIDTH] = not self.flags[number % WIDTH]


def make_optimizer(model, program):
    return torch.optim.SGD(model.parameters(), 0.05, momentum=0.5 * program.has_momentum)


def stop_once(program, step, when):
    marker = Path(f"stopped-{os.environ['OUTLAST_GROUP']}")
    if program.stop == (step, when) and not marker.exists():
        mark(marker)
        signal.raise_signal(signal.SIGTERM)


def main(program):
    import outlast

    model, group = Model(program), os.environ["OUTLAST_GROUP"]
    optimizer = make_optimizer(model, program)
    options = {"steps": program.steps, "microbatches": program.microbatches, "checkpoint_every": program.round_steps}
    with outlast.run("run", model, optimizer, **options) as run:
        for step in run:
            numbers = []
            for microbatch in step:
                numbers.append(microbatch.number)
                microbatch.backward(model(microbatch.number), 1)
            optimizer.step()
            optimizer.zero_grad()
            if numbers:
                model.after_update(numbers[-1])
            stop_once(program, step, "before")
            if program.evaluates and not step.is_extra and (step % program.round_steps == 0 or step == program.steps):
                for microbatch in run.evaluation(1):
                    microbatch.count(model(0), 1)
                    torch.save(model.state_dict(), f"evaluated-{step}-{group}.pt")
            stop_once(program, step, "after")
    torch.save(model.state_dict(), f"final-{group}.pt")


if __name__ == "__main__":
    main(draw(int(sys.argv[1])))
