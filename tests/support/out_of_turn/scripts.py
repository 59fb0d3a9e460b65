"""Generates a script that changes some pieces of state at one place, and the same script without outlast.

The pieces don't affect each other. What the script reads from one is the gradient of one element of `model.uses`, and
each piece that concerns the optimizer has a parameter group of its own. All samples are alike, so the order of the
batches and the number of ranks don't matter.
"""

import collections
from collections.abc import Mapping, Sequence

from parity.hidden_state import KIND_CLASSES

from out_of_turn.states import State

EPOCH_STEPS = 3
STEPS = 2 * EPOCH_STEPS
EVALUATION_BATCHES = 5
FAULT_STEP = 4
"""A step in the middle of the second epoch.

If the variable `FAULT` is "stop", a script stops itself after that step. If it is "pause", group 1 pauses in step 1
until its peer has got there. If it is "leave", group 1 stops after step 1.
"""

_DEFINITIONS = """\
import collections, itertools, json, os, random, signal, threading
import numpy as np, torch, torchmetrics
from torch.utils.data import DataLoader, SequentialSampler
{imports}

torch.manual_seed(0)
NAMES = {names}

def visit(number, only=None):
    print(f"<visit {{os.getpid()}} {{number}} {{only}}>", flush=True)  # outlast doesn't observe or undo that
    return change(number, only)

def change(number, only=None):
    readings = torch.zeros(len(NAMES))
{changes}
    return readings

def after_step(step):
    {update}
    fault = os.environ.get("FAULT")
    if fault == "stop" and step == {fault_step}:
        os.kill(os.getpid(), signal.SIGTERM)
    if fault == "leave" and (step, os.environ["OUTLAST_GROUP"]) == (1, "1"):
        os.kill(os.getpid(), signal.SIGTERM)
    if fault == "pause" and (step, os.environ["OUTLAST_GROUP"]) == (1, "1"):
        os.symlink(str(os.getpid()), "paused")
        os.kill(os.getpid(), signal.SIGSTOP)
    if fault == "pause" and (step, os.environ["OUTLAST_GROUP"]) == ({fault_step}, "0"):
        os.kill(int(os.readlink("paused")), signal.SIGCONT)

def evaluate(number, index):
    return ({evaluation})[index]

def group_of(parameter):
    return next(group for group in optimizer.param_groups if group["params"][0] is parameter)

def momentum_of(parameter):
    return optimizer.state[parameter].setdefault("momentum_buffer", torch.zeros(1))

class Helper:
    def step(self, number):
        visit(number)
    def state_dict(self):
        return {{name: value for name, value in vars(self).items() if name != "optimizer"}}
    def load_state_dict(self, values):
        vars(self).update(values)

{kind_classes}

class Network(Module):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)
        self.uses = torch.nn.Parameter(torch.zeros(len(NAMES)))
    def loss(self, readings=0):
        others = [p - p.detach() for name, p in self.named_parameters(recurse=False) if name != "uses"]
        return sum(map(torch.sum, [(self.layer(torch.ones(1)) - 2).square(), self.uses * readings, *others]))

{classes}
DEVICE, model, helper, callback = "cpu", Model(), Helper(), Hooks()
{model_states}
trained = {{name: p for name, p in model.named_parameters() if p.requires_grad}}
optimizer = torch.optim.SGD([dict(params=[p]) for p in trained.values()], 0.0625, momentum=0.5)
factors = [(lambda _: 0.75) if name.startswith("scheduler") else (lambda _: 1.0) for name in trained]
scheduler = torch.optim.lr_scheduler.MultiplicativeLR(optimizer, factors)
{trainer}
{other_states}
{train}

def flatten(value):
    if isinstance(value, list):
        return [number for item in value for number in flatten(item)]
    return torch.as_tensor(value, dtype=torch.float64).flatten().tolist()

def report():
    last = change(9)  # which shows the position of a generator or an iterator
    values = [{values}]
    return {{
        name: dict(
            value=flatten([values[i], last[i]]),
            weights=flatten([model.uses[i], trained.get(name, []), *model.layer.parameters()]),
            logged=flatten(logged(name)),
        )
        for i, name in enumerate(NAMES)
    }}

with torch.inference_mode(), open(f"result-{{os.getpid()}}.json", "w") as file:
    json.dump(report(), file)
"""

_LOOP = {
    "imports": "Module = torch.nn.Module",
    "classes": "Model = Network\nclass Hooks:\n    pass\n",
    "trainer": "trainer = Hooks()\nlogged = lambda name: []",
    "train": """\
{before_run}
with {run} as run:
    for epoch in {epochs}:
        {head}
        for {steps}:
            for _ in {batches}:
                model.loss({batch}).backward()
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()
            after_step(int(step))
            {end_of_step}
        {tail}
""",
}
_TRANSFORMERS = {
    "imports": "from torch.nn import Module\nfrom transformers import Trainer, TrainerCallback, TrainingArguments",
    "classes": """\
class Model(Network):
    def forward(self, numbers, labels):
        number = int(numbers)
        return dict(loss=self.loss({batch}) if torch.is_grad_enabled() else evaluate(number, int(labels)))

class Hooks(TrainerCallback):
    def on_train_begin(self, args, state, control, **kwargs):
        {begin}
    def on_epoch_begin(self, args, state, control, **kwargs):
        epoch = state.global_step // {epoch_steps}
        {head}
    def on_step_end(self, args, state, control, **kwargs):
        after_step(state.global_step)

class CustomTrainer(Trainer):
    def _get_train_sampler(self, *args):
        return SequentialSampler(self.train_dataset)

def rows(count, index=0):
    return [dict(numbers=number, labels=index) for number in range(count)]

def logged(name):
    return [line[key] for line in trainer.state.log_history if (key := f"eval_{{name}}_loss") in line]
""",
    "trainer": """\
args = TrainingArguments(
    "out", num_train_epochs=2, per_device_train_batch_size=1, per_device_eval_batch_size=1, max_grad_norm=0,
    eval_strategy="steps" if {evaluates} else "no", eval_steps=2 * {epoch_steps}, save_strategy="no", report_to=[],
    use_cpu=True, disable_tqdm=True,
)
held_out = {{name: rows({evaluation_batches}, index) for index, name in enumerate(NAMES)}} if {evaluates} else None
trainer = CustomTrainer(
    model, args, None, rows({epoch_steps}), held_out, callbacks=[callback], optimizers=(optimizer, scheduler)
)""",
    "train": "{survive}.train()",
}
_LIGHTNING = {
    "imports": "from lightning import Callback, LightningModule as Module, Trainer",
    "classes": """\
class Model(Network):
    def training_step(self, batch, index):
        number = self.current_epoch * {epoch_batches} + index
        readings = {batch}
        for name in {read_names}:
            self.log(name, readings[NAMES.index(name)], on_step=False, on_epoch=True, batch_size=1)
        return self.loss(readings)
    def validation_step(self, batch, number, dataloader_idx=0):
        self.log(NAMES[dataloader_idx], evaluate(number, dataloader_idx), add_dataloader_idx=False, batch_size=1)
    def configure_optimizers(self):
        return [optimizer], [dict(scheduler=scheduler, interval="step")]
{module_hooks}

class Hooks(Callback):
    def on_train_batch_end(self, trainer, module, outputs, batch, index):
        if (index + 1) % trainer.accumulate_grad_batches == 0:
            after_step(trainer.global_step)
{callback_hooks}

class CustomTrainer(Trainer):
    pass

def logged(name):
    return trainer.callback_metrics.get(name, [])
""",
    "trainer": """\
trainer = CustomTrainer(
    accelerator="cpu", max_epochs=2, limit_train_batches={epoch_batches}, accumulate_grad_batches={accumulation},
    num_sanity_val_steps=0, callbacks=[callback], logger=False, enable_checkpointing=False, enable_progress_bar=False,
    enable_model_summary=False, check_val_every_n_epoch=2,
)
held_out = [DataLoader(torch.ones({evaluation_batches})) for _ in NAMES] if {evaluates} else None""",
    "train": "{survive}.fit(model, DataLoader(torch.ones(2 * {epoch_batches})), held_out)",
}
_FRONTENDS = {"loop": _LOOP, "transformers": _TRANSFORMERS, "lightning": _LIGHTNING}

_UNCHANGED = "torch.zeros(len(NAMES))"
_DEFAULTS = {
    "batch": _UNCHANGED,
    "evaluation": _UNCHANGED,
    "accumulation": "1",
    "run": "outlast.run('run', model, optimizer, scheduler, data=[*torch.ones(3, 1)], epochs=2{options})",
    "epochs": "run.epochs()",
    "steps": "_, step in epoch.steps()",
    "batches": "step",
    **dict.fromkeys(("options", "before_run", "module_hooks", "callback_hooks"), ""),
    **dict.fromkeys(("update", "begin", "head", "end_of_step", "tail"), "pass"),
}
"""The parts of a script that a place may replace."""
_PLAIN = {
    "run": "open(os.devnull)",
    "epochs": "range(2)",
    "steps": f"step in range({EPOCH_STEPS} * epoch + 1, {EPOCH_STEPS} * (epoch + 1) + 1)",
    "batches": "range(1)",
    "survive": "trainer",
}
_IMPORTS = {
    "loop": "import outlast",
    "transformers": "from outlast.hf import survive",
    "lightning": "from outlast.lightning import survive",
}


def script_source(frontend: str, parts: Mapping[str, str], states: Sequence[State], is_plain: bool) -> str:
    """Return a script that writes the final value, the weights and the logged values of each state to a JSON file.

    Args:
        frontend: "loop", "transformers" or "lightning".
        parts: Source text that replaces some of `_DEFAULTS`, and calls `visit` at the place under test.
        states: The pieces of state that `visit` changes.
        is_plain: Whether the script goes without outlast.
    """
    fields = collections.ChainMap[str, object](_PLAIN if is_plain else {}, dict(parts), _DEFAULTS).new_child()
    is_evaluating = "evaluation" in parts
    fields.update(
        run=str(fields["run"]).format(options=fields["options"]),
        survive=fields.get("survive", f"survive(trainer{fields['options']})"),
        names=[state.id for state in states],
        read_names=[state.id for state in states if state.is_read and "batch" in parts],
        kind_classes=KIND_CLASSES,
        evaluates=is_evaluating,
        evaluation_batches=EVALUATION_BATCHES,
        epoch_steps=EPOCH_STEPS,
        epoch_batches=EPOCH_STEPS * int(str(fields["accumulation"])),
        fault_step=FAULT_STEP,
        changes="\n".join(
            f"    if only in (None, {i}): change_{state.id}(number, readings[{i}].fill_)"
            for i, state in enumerate(states)
        ),
        values=", ".join(f"value_of_{state.id}()" for state in states),
        model_states="".join(state.source() for state in states if state.is_in_model),
        other_states="".join(state.source() for state in states if not state.is_in_model),
    )
    fields.update({name: text.format_map(fields) for name, text in _FRONTENDS[frontend].items()})
    if not is_plain:
        fields["imports"] = f"{fields['imports']}\n{_IMPORTS[frontend]}"
    return _DEFINITIONS.format_map(fields)
