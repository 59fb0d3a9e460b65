"""Generated scripts in which state that affects training hides in a place that outlast wasn't told about."""

import random
from dataclasses import dataclass
from textwrap import indent
from typing import NamedTuple

STEPS = 6
"""Three epochs of two steps."""


class Kind(NamedTuple):
    """Source text for a kind of state, in which `@` stands for the variable."""

    initial: str
    change: str
    value: str = "0"
    is_restorable: bool = True


KINDS = {
    "int": Kind("0", "@ += 1", "@"),
    "float": Kind("1.0", "@ *= 0.75", "@"),
    "timestamp": Kind("1.75e9", "@ += 0.5", "(@ - 1.75e9)"),
    "optional": Kind("None", "@ = (@ or 0) + 0.5", "(@ or 0)"),
    "flag": Kind("False", "@ = @ or number == 0", "@"),
    "list": Kind("[]", "@.append(number + 1)", "sum(@)"),
    "rotated list": Kind("[*range(7)]", "@.append(@.pop(0))", "@[0]"),
    "dict": Kind("{}", "@[len(@)] = number + 1", "sum(@.values())"),
    "tensor": Kind("torch.zeros(2, device=DEVICE)", "@.add_(0.5)", "@.sum()"),
    "replaced tensor": Kind("torch.zeros(1, device=DEVICE)", "@ = torch.cat([@, @.new_ones(1)])", "@.sum()"),
    "array": Kind("np.zeros(2)", "@[0] += 1", "@.sum()"),
    "python generator": Kind("random.Random(1)", "perturb(@.random())"),
    "numpy generator": Kind("np.random.default_rng(1)", "perturb(@.random())"),
    "torch generator": Kind(
        "torch.Generator(DEVICE).manual_seed(1)", "perturb(torch.rand((), generator=@, device=DEVICE))"
    ),
    "generator's subclass": Kind("None", "@ = @ or Dice(1); perturb(@.random())"),
    "library's object": Kind(
        "Installed(inner=Installed(position=0), lock=threading.Lock())", "@.inner.position += 1", "@.inner.position"
    ),
    "cached view": Kind("[torch.zeros(2, device=DEVICE)]", "@[1:] = @[1:] or [@[0][1:]]; @[1].add_(0.5)", "@[0].sum()"),
    "large array": Kind("np.zeros(2_200_000)", "@[1] += 1", "@[1]"),
    "new default dictionary": Kind(
        "None", "@ = @ or collections.defaultdict(lambda: 0); @[0] += 1", "(@ or [0])[0]", is_restorable=False
    ),
    "iterator": Kind("itertools.count()", "perturb(next(@))", is_restorable=False),
    "generator expression": Kind("(i / 2 for i in range(99))", "perturb(next(@))", is_restorable=False),
}
KIND_CLASSES = """\
class Dice(random.Random):
    pass

class Installed:
    __module__ = "numpy"
    def __init__(self, **attributes):
        vars(self).update(attributes)"""
"""The classes to which `KINDS` refers."""
STATELESS = Kind("1", "perturb(number + 1)", "@")
OWNERS = {name: name for name in ("helper", "model", "dataset", "collator", "sampler", "callback")} | {
    "class": "Helper"
}
"""The places that are attributes, and the variable that holds each one's owner."""
NAMES = (
    *("last_loss", "start_time", "_cache", "best_score", "num_seen", "t0", "elapsed", "log_dir", "run_id"),
    *("_last_update", "is_initialized", "history", "temperature", "timer", "pbar", "WARMED_UP"),
)
MOMENTS = ("update", "above", "below")

_DEFINITIONS = """\
import collections, itertools, random, threading
import numpy as np, torch, outlast
from simgpu.device import DEVICE
from torch.utils.data import DataLoader, Dataset, Sampler, default_collate
{imports}

torch.manual_seed(0)
ROWS = torch.randn(8, 3)

def scale(value):
    return 1 + float(value) / 16

def perturb(value):
    optimizer.param_groups[0]["weight_decay"] += float(value) / 16

class Rows(Dataset):
    def __len__(self):
        return len(ROWS)
    def __getitem__(self, index):
        return dict(x=ROWS[index] * scale({dataset}))

class Collator:
    def __call__(self, rows):
        return dict(x=default_collate(rows)["x"] * scale({collator}))

class Order(Sampler):
    def __len__(self):
        return len(ROWS)
    def __iter__(self):
        return iter(random.Random(str(float({sampler}))).sample(range(len(ROWS)), len(ROWS)))

class Helper:
    pass

{kind_classes}

class Model(Module):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(3, 1, device=DEVICE)
    def forward(self, x):
        return dict(loss=(self.layer(x.to(DEVICE)) - 1).square().mean() * scale({model}))
    def training_step(self, batch):
        return self(**batch)["loss"]
    def configure_optimizers(self):
        return optimizer

class Hooks(Callback):
{hooks}

model, dataset, collator, sampler, helper, callback = Model(), Rows(), Collator(), Order(), Helper(), Hooks()
optimizer = torch.optim.SGD(model.parameters(), 0.02, weight_decay=0.01)
loader = DataLoader(dataset, 2, sampler=sampler, collate_fn=collator)
"""
_CLOSURE = """\
def make_functions():
    {name} = {initial}
    def change(number):
        nonlocal {name}
        {change}
    def reset():
        nonlocal {name}
        {name} = {initial}
    return change, reset, lambda: {value}

change, reset, read = make_functions()
"""
_EPOCHS = """\
with outlast.run(harness.folder, model, optimizer, data=loader, epochs=3, microbatches=2) as run:
    for epoch in run.epochs():
        {above}
{steps}
        {below}
"""
_STEPS = """\
for _, step in epoch.steps():
    for batch in step:
        (model(**batch)["loss"] * scale({loop})).backward()
    optimizer.step()
    optimizer.zero_grad()
    {update}
    if harness.after_step(int(step)): {reset}
"""


class Frontend(NamedTuple):
    """Source text for a front end. `numbers` are the step and the epoch, from 0, at each of `MOMENTS`."""

    imports: str
    numbers: tuple[str, str, str]
    hooks: str = "    pass"
    train: str = ""


FRONTENDS = {
    "loop": Frontend("Module, Callback = torch.nn.Module, object", ("(int(step) - 1)", "int(epoch)", "int(epoch)")),
    "transformers": Frontend(
        "from torch.nn import Module\n"
        "from transformers import Trainer, TrainerCallback as Callback, TrainingArguments\n"
        "from outlast.hf import survive",
        ("(state.global_step - 1)", "(state.global_step // 2)", "(state.global_step // 2 - 1)"),
        """\
    def on_epoch_begin(self, args, state, control, **kwargs):
        {declare}{above}
    def on_step_end(self, args, state, control, **kwargs):
        {declare}{update}
        if harness.after_step(state.global_step): {reset}
    def on_epoch_end(self, args, state, control, **kwargs):
        {declare}{below}""",
        """\
class OrderedTrainer(Trainer):
    def _get_train_sampler(self, *args):
        return sampler

args = TrainingArguments(
    harness.folder, num_train_epochs=3, per_device_train_batch_size=2, gradient_accumulation_steps=2, max_grad_norm=0,
    save_strategy="no", report_to=[], use_cpu=DEVICE == "cpu", disable_tqdm=True,
)
args._n_gpu = min(args.n_gpu, 1)  # with more, transformers would use DataParallel
survive(OrderedTrainer(model, args, collator, dataset, callbacks=[callback], optimizers=(optimizer, None))).train()
""",
    ),
    "lightning": Frontend(
        "from lightning import Callback, LightningModule as Module, Trainer\nfrom outlast.lightning import survive",
        ("(trainer.global_step - 1)", "trainer.current_epoch", "trainer.current_epoch"),
        """\
    def on_train_epoch_start(self, trainer, module):
        {declare}{above}
    def on_train_batch_end(self, trainer, module, outputs, batch, index):
        if index % 2:
            {declare}{update}
            if harness.after_step(trainer.global_step): {reset}
    def on_train_epoch_end(self, trainer, module):
        {declare}{below}""",
        """\
trainer = Trainer(
    default_root_dir=harness.folder, accelerator=DEVICE, devices=1, max_epochs=3, accumulate_grad_batches=2,
    callbacks=[callback], logger=False, enable_checkpointing=False, enable_progress_bar=False,
    enable_model_summary=False,
)
survive(trainer).fit(model, loader)
""",
    ),
}


@dataclass(frozen=True)
class Script:
    """A training script with one hidden variable, and the faults that it meets.

    Attributes:
        frontend: A key of `FRONTENDS`.
        place: A key of `OWNERS`, or "global", "closure", "local" or "caller".
        name: The variable's name.
        kind: A key of `KINDS`, or "" for a variable that never changes.
        moment: Whether the variable changes in the update, or above or below an epoch's step loop.
        in_function: Whether a custom loop is in a function even if `place` doesn't need one.
        heal_step: The step whose state a joining group loads.
        stop_step: The step after which the run is stopped.
        replays: Whether the joining group replays the updates between those steps.
        moves: Whether a custom loop resumes in another directory, which keeps it from recomputing its first step.
    """

    frontend: str
    place: str
    name: str
    kind: str
    moment: str
    in_function: bool
    heal_step: int
    stop_step: int
    replays: bool
    moves: bool

    @classmethod
    def draw(cls, seed: int) -> "Script":
        """Return a random script. Ten of twelve consecutive seeds give custom loops."""
        choice = random.Random(seed + 144).choice  # with this offset, the first twelve are varied
        frontend = {10: "transformers", 11: "lightning"}.get(seed % 12, "loop")
        place = choice([*OWNERS, "global", "closure", *["local", "caller"] * 2 * (frontend == "loop")])
        moment = choice(MOMENTS)
        heal_step, stop_step = choice([(2, 3), (2, 4), (3, 4), (3, 5), (4, 5)])
        in_function, replays, moves = (choice([False, True]) for _ in range(3))
        return cls(
            frontend, place, choice(NAMES), choice([*KINDS]), moment, in_function, heal_step, stop_step, replays, moves
        )

    def source(self) -> str:
        """Return the script's text. It resets the variable whenever `harness.after_step` returns True."""
        frontend, place, name, kind = FRONTENDS[self.frontend], self.place, self.name, KINDS.get(self.kind, STATELESS)
        variable = f"{OWNERS[place]}.{name}" if place in OWNERS else name
        change, value = kind.change.replace("@", variable), kind.value.replace("@", variable)
        create = reset = f"{variable} = {kind.initial}"
        if place == "closure":
            create = _CLOSURE.format(name=name, initial=kind.initial, change=change, value=value)
            change, reset, value = "change(number)", "reset()", "read()"
        readers = ("dataset", "collator", "sampler", "model", "loop")
        parts = dict.fromkeys(readers, "0") | dict.fromkeys(MOMENTS, "pass")
        parts |= {"reset": reset, "declare": f"global {name}; " * (place == "global")}
        parts[self.moment] = change.replace("number", frontend.numbers[MOMENTS.index(self.moment)])
        if place in readers:
            parts[place] = kind.value.replace("@", f"self.{name}")
        else:
            parts["model" if frontend.train else "loop"] = value
        hooks = frontend.hooks.format(**parts)
        definitions = _DEFINITIONS.format(imports=frontend.imports, hooks=hooks, kind_classes=KIND_CLASSES, **parts)
        return definitions + (f"{create}\n{frontend.train}" if frontend.train else self._loop(create, parts))

    def _loop(self, create: str, parts: dict[str, str]) -> str:
        name, above, steps = self.name, "", _STEPS.format(**parts)
        if self.place == "caller":
            above = f"def train_epoch(epoch, {name}):\n{indent(steps, '    ')}    return {name}\n"
            steps = f"{name} = train_epoch(epoch, {name})"
        loop = _EPOCHS.format(steps=indent(steps, 8 * " "), **parts)
        if self.place in ("local", "caller"):
            loop = f"{create}\n{loop}"
        elif self.in_function:
            above, loop = create, f"{parts['declare']}pass\n{loop}"
        else:
            return f"{create}\n{loop}"
        return f"{above}\ndef main():\n{indent(loop, '    ')}\nmain()\n"
