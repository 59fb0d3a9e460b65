"""Generates scripts whose main process keeps values and files, and the fault that takes their leader away.

Every sample has the same gradient, and all sums are exact. So the plain script in one process has the weights of any
number of groups in each step, and is the reference for all of them.
"""

import random
import re
import textwrap
from dataclasses import dataclass
from typing import Literal, NamedTuple

STEPS = 14
LOGS = ("log.txt", "open_log.txt", "metrics.csv")
"""The names of the files that get a line in every step, which begins or ends with the step's number."""


class Habit(NamedTuple):
    """Something that a main process does. `S.` precedes its variables, and `{NAME}` stands for a list of steps.

    Attributes:
        setup: What every process runs before training.
        update: What the main process runs after step `n`.
        end: What it runs after training.
        is_large: Whether its values exceed what a quorum request carries.
        saves_at: The name of the steps in which it saves a model, if it does.
    """

    setup: str
    update: str
    end: str = ""
    is_large: bool = False
    saves_at: str = ""


VALUES = {
    "best score": Habit(
        "S.best_score = 0\nS.best_step = None",
        "if score > S.best_score:\n    S.best_score = score\n    S.best_step = n",
    ),
    "counts": Habit(
        "S.total = 0\nS.counts = {{}}", "S.total += score\nS.counts[str(n % 3)] = S.counts.get(str(n % 3), 0) + 1"
    ),
    "small tensor": Habit("S.sums = torch.zeros(4)", "S.sums.add_(model.weight.detach())"),
    "growing list": Habit("S.history = []", 'S.history.append({{"step": n, "weights": model.weight.tolist()}})'),
    "list that grows large": Habit("S.samples = []", 'S.samples.append(f"{{n:3}}" * 9_000)', is_large=True),
    "large average": Habit(
        "S.average = torch.zeros(10_000, 4)", "S.average.lerp_(model.weight.detach(), 0.5)", is_large=True
    ),
    "best weights": Habit(
        "S.kept_score = 0\nS.kept_weights = None",
        "if score > S.kept_score:\n"
        "    S.kept_score = score\n"
        '    S.kept_weights = {{"weight": model.weight.detach().repeat(10_000)}}',
        is_large=True,
    ),
}

FILES = {
    "log": Habit("", 'with open("results/log.txt", "a") as file:\n    print(n, score, sep=",", file=file)'),
    "open log": Habit(
        "S.log_file = None",
        "if S.log_file is None:\n"
        '    S.log_file = open("results/open_log.txt", "a")\n'
        'print(n, model.weight[0].item(), sep=",", file=S.log_file, flush=True)',
        "S.log_file = S.log_file and S.log_file.close()",
    ),
    "rewritten": Habit("", 'if n in {some}:\n    Path("results/latest.txt").write_text(f"step {{n:2}}")'),
    "read and rewritten": Habit(
        "",
        "if n in {some}:\n"
        '    path = Path("results/scores.json")\n'
        "    scores = json.loads(path.read_text()) if path.exists() else {{}}\n"
        "    path.write_text(json.dumps(scores | {{str(n): score}}))",
    ),
    "read back and deleted": Habit(
        "S.note = None",
        "if n == {pair}[0]:\n"
        '    Path("results/note.txt").write_text(str(model.weight.tolist()))\n'
        "if n == {pair}[1]:\n"
        '    S.note = Path("results/note.txt").read_text()\n'
        '    os.remove("results/note.txt")',
    ),
    "best model, deleting the previous": Habit(
        "S.top_score = 0\nS.top_path = None",
        "if score > S.top_score:\n"
        '    torch.save(model.state_dict(), f"results/best-{{n}}.pt")\n'
        "    if S.top_path:\n"
        "        os.remove(S.top_path)\n"
        "    S.top_score = score\n"
        '    S.top_path = f"results/best-{{n}}.pt"',
        saves_at="improvements",
    ),
    "best model, loaded at the end": Habit(
        "S.saved_score = 0\nS.loaded = None",
        "if score > S.saved_score:\n"
        "    S.saved_score = score\n"
        '    save_file(model.state_dict(), "results/best.tmp")\n'
        '    os.replace("results/best.tmp", "results/best.safetensors")',
        'S.loaded = load_file("results/best.safetensors")',
        saves_at="improvements",
    ),
    "last two models": Habit(
        "",
        "if n % 3 == 0:\n"
        '    torch.save(model.state_dict(), f"results/step-{{n:02}}.pt")\n'
        '    for old in sorted(Path("results").glob("step-*.pt"))[:-2]:\n'
        "        old.unlink()",
        saves_at="thirds",
    ),
}
HABITS = VALUES | FILES

_HEAD = """\
import json, os, socket, time, types
from contextlib import suppress
from pathlib import Path

import torch
from safetensors.torch import load_file, save_file
{imports}

SCORES = {scores}


def begin_step(n, is_main):
    if is_main and n >= {fault_step} and "FAULT_SOCKET" in os.environ:
        with socket.socket(socket.AF_UNIX) as connection, suppress(OSError):
            connection.connect(os.environ["FAULT_SOCKET"])
            connection.sendall(f"{{Path.cwd().name}} {{n}}".encode())
            connection.recv(1)


class Model({base}):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.arange(4.0))

    def forward(self, x):
        time.sleep(0.05)  # so that no host is left out for its share of the step's time
        return {{"loss": (x * self.weight).sum(1).mean()}}

    def training_step(self, x):
        self.log("weight", self.weight[0].item())
        return self(x)["loss"]

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.25)


os.makedirs("results", exist_ok=True)
model = Model()
loader = torch.utils.data.DataLoader(torch.ones(128, 4), 2)
space = types.SimpleNamespace()
"""

_PLAIN_LOOP = """\
SETUP
optimizer = model.configure_optimizers()
for n, x in zip(range(1, {steps} + 1), loader):
    model(x)["loss"].backward()
    optimizer.step()
    optimizer.zero_grad()
    UPDATE
END
"""

_LOOP = """\
SETUP
optimizer = model.configure_optimizers()
with outlast.run("run", model, optimizer, data=loader, steps={steps}) as run:
    for step in run:
        n = int(step)
        begin_step(n, run.is_leader)
        for x in step:
            model(x)["loss"].backward()
        optimizer.step()
        optimizer.zero_grad()
        if run.is_leader:
            UPDATE
if run.is_leader:
    END
"""

_TRANSFORMERS = """\
class Habits(transformers.TrainerCallback):
    def __init__(self):
        GLOBALS
        SETUP

    def on_step_begin(self, args, state, control, **_):
        begin_step(state.global_step + 1, state.is_world_process_zero)

    def on_step_end(self, args, state, control, **_):
        GLOBALS
        n = state.global_step
        if state.is_world_process_zero:
            UPDATE

    def end(self):
        GLOBALS
        END


args = transformers.TrainingArguments(
    "out", max_steps={steps}, per_device_train_batch_size=2, optim="sgd", learning_rate=0.25, max_grad_norm=0,
    lr_scheduler_type="constant", save_steps=5, save_total_limit=1, use_cpu=True, report_to=[], disable_tqdm=True,
)
habits = Habits()
trainer = transformers.Trainer(model, args, train_dataset=[{{"x": x}} for x in loader.dataset], callbacks=[habits])
trainer.train()
if trainer.is_world_process_zero():
    habits.end()
"""

_LIGHTNING = """\
class Habits(lightning.Callback):
    def __init__(self):
        GLOBALS
        SETUP

    def on_train_batch_start(self, trainer, *_):
        begin_step(trainer.global_step + 1, trainer.is_global_zero)

    def on_train_batch_end(self, trainer, *_):
        GLOBALS
        n = trainer.global_step
        if trainer.is_global_zero:
            UPDATE

    def end(self):
        GLOBALS
        END


habits = Habits()
trainer = lightning.Trainer(
    max_steps={steps}, accelerator="cpu", log_every_n_steps=1, enable_progress_bar=False, callbacks=[habits],
    logger=lightning.pytorch.loggers.CSVLogger("out", flush_logs_every_n_steps=1),
)
trainer.fit(model, loader)
if trainer.is_global_zero:
    habits.end()
"""


@dataclass(frozen=True)
class Scenario:
    """A script, its hosts and its fault.

    Attributes:
        place: Where the script keeps its variables. A "local" one is a callback's attribute in a framework.
        habits: Keys of `HABITS`.
        scores: The score of each step, after a 0 for the start.
        steps: The lists of steps to which the habits refer.
        join_step: The step after which all hosts but the first one join.
        stored_step: The step after which the run waits until the store has the leader's files.
        fault_step: The step at whose beginning the leader gets the fault.
    """

    framework: Literal["loop", "transformers", "lightning"]
    place: Literal["global", "local", "namespace"]
    habits: tuple[str, ...]
    scores: tuple[int, ...]
    steps: dict[str, list[int]]
    num_hosts: int
    checkpoint_every: int
    join_step: int
    stored_step: int
    fault: Literal["notice", "kill"]
    fault_step: int

    @property
    def unstored_steps(self) -> range:
        """The steps whose lines a log may lack in the end."""
        return range(self.stored_step + 1, self.fault_step if self.fault == "kill" else 0)

    @property
    def may_lose_steps(self) -> bool:
        """Whether the leader may be killed with a large value, or with a model that it doesn't know to be stored."""
        habits = [HABITS[name] for name in self.habits]
        recent = range(min(self.stored_step + 1, self.fault_step - 2), self.fault_step)
        has_saved = any(step in recent for habit in habits for step in self.steps.get(habit.saves_at, ()))
        return self.fault == "kill" and (has_saved or any(habit.is_large for habit in habits))

    def script(self, is_plain: bool = False) -> str:
        """Return the script's source. Only a custom loop has a plain version that differs."""
        is_loop = self.framework == "loop"
        loop = _PLAIN_LOOP if is_plain else _LOOP
        body = {"loop": loop, "transformers": _TRANSFORMERS, "lightning": _LIGHTNING}[self.framework]
        body = body.format(steps=STEPS)
        for marker, code in self._parts().items():
            body = re.sub(f"( *){marker}", lambda match, code=code: textwrap.indent(code, match[1]), body)
        prefixes = {"global": "", "local": "" if is_loop else "self.", "namespace": "space."}
        body = re.sub(r"\bS\.", prefixes[self.place], body)
        if is_loop and self.place == "local":
            body = f"def main():\n{textwrap.indent(body, '    ')}\n\nmain()\n"
        head = _HEAD.format(
            imports="" if is_loop and is_plain else f"import {'outlast' if is_loop else self.framework}",
            scores=self.scores,
            fault_step=self.fault_step,
            base="lightning.LightningModule" if self.framework == "lightning" else "torch.nn.Module",
        )
        return f"{head}\n\n{body}"

    def _parts(self) -> dict[str, str]:
        """Return the code that replaces each marker in a framework's template."""
        habits = [HABITS[name] for name in self.habits]
        setup, update, end = (
            "\n".join(filter(None, part)).format(**self.steps) for part in [*zip(*habits, strict=True)][:3]
        )
        names = re.findall(r"S\.(\w+) =", setup)
        values = "".join(f"{name}=S.{name}, " for name in names)
        return {
            "GLOBALS": f"global {', '.join(names)}" if self.place == "global" else "",
            "SETUP": setup,
            "UPDATE": f"score = SCORES[n]\n{update}",
            "END": f'{end}\ntorch.save(dict({values}weights=model.state_dict()), "results/values.pt")',
        }


def draw_scenario(seed: int) -> Scenario:
    """Return the scenario of a seed. Custom loops are the most frequent, because they take the least time."""
    rng = random.Random(seed)
    fault = rng.choice(("notice", "kill", "kill"))
    stored_step = rng.randint(4, 7)
    fault_step = stored_step + rng.randint(1, 4)
    may_be_large = rng.random() < 0.5
    values = rng.sample([name for name, habit in VALUES.items() if may_be_large or not habit.is_large], 3)
    # A small file that was rewritten just before a kill may be lost, and so may whatever is computed from it.
    safe_steps = [n for n in range(1, STEPS + 1) if fault == "notice" or not stored_step < n < fault_step]
    improvements = sorted({1, *rng.sample(range(2, STEPS + 1), rng.randint(1, 4))})
    steps = {
        "some": sorted(rng.sample(safe_steps, rng.randint(1, 5))),
        "pair": sorted(rng.sample(safe_steps, 2)),
        "improvements": improvements,
        "thirds": [*range(3, STEPS + 1, 3)],
    }
    return Scenario(
        framework=("loop", "transformers", "loop", "lightning", "loop", "loop")[seed % 6],
        place=rng.choice(("global", "local", "namespace")),
        habits=(*values, *rng.sample([*FILES], rng.randint(2, 5))),
        scores=(0, *(10 * n if n in improvements else rng.randint(1, 9) for n in range(1, STEPS + 1))),
        steps=steps,
        num_hosts=rng.choice((2, 2, 3)),
        checkpoint_every=rng.randint(2, 4),
        join_step=rng.choice((0, rng.randint(1, stored_step - 1))),  # a lone leader begins the held step
        stored_step=stored_step,
        fault=fault,
        fault_step=fault_step,
    )
