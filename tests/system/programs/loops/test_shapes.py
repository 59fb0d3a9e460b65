"""Loops of other shapes than `for` statements around a `torch.optim` optimizer that exists before them."""

from pathlib import Path

import pytest
from own_loops.forks import KILLED, Script

from outlast.core.checkpoint.state_dict import newest
from outlast.errors import EXIT_OK, EXIT_REFUSED, EXIT_STOPPED

DATA = "loader = DataLoader(Noisy(24), 4, shuffle=True)\n"
SETUP = f"""{DATA}
model = network()
optimizer = torch.optim.AdamW(model.parameters(), 0.01)

def update(x):
    optimizer.zero_grad()
    loss = model(x).square().mean()
    loss.backward()
    optimizer.step()
    stepped()
    return loss.item()
"""
STEPS = f"""{SETUP}
def train():
    for epoch in range(4):
        for x in loader:
            yield update(x)
"""
EPOCHS = """
for epoch in range(4):
    for x in loader:
        update(x)
"""

MANUAL = {
    "optimizer class": f"""{DATA}
model, velocities = network(), {{}}
def update(x):
    model.zero_grad()
    model(x).square().mean().backward()
    for p in model.parameters():
        p.data -= 0.01 * velocities.setdefault(p, torch.zeros_like(p)).mul_(0.9).add_(p.grad)
    stepped()
{EPOCHS}
finish(model)
""",
    "engine": f"""{DATA}
import csv
class Tagged(torch.Tensor):
    pass
class Batches:
    serials = itertools.count()
    def __iter__(self):
        self.numbers = (number for number in range(len(loader)))
        self.rows = iter(loader)
        return self
    def __next__(self):
        return next(self.numbers), [next(self.rows)]
def update(parts):
    for x in parts:
        loss = model(x + next(batches.serials)).square().mean().as_subclass(Tagged)
        model.zero_grad(), loss.backward()
        for p in model.parameters():
            p.data -= 0.001 * p.grad
        stepped()
    losses.append(loss.detach())
    losses[-1].tag = len(losses)
model, batches, losses, log, writer = network(), Batches(), [], open(os.devnull, "w"), None
for epoch in range(4):
    for number, parts in batches:
        update(parts)
    if writer is None:
        writer, first_epoch = csv.DictWriter(log, ["epoch"], delimiter=";"), epoch
    writer.writerow({{"epoch": epoch}})
finish(model, [(type(each).__name__, each.tag, each.item()) for each in losses], first_epoch)
""",
    "returned gradients": f"""{DATA}
from torch.autograd import grad
model = network()
def update(x):
    for p, gradient in zip(model.parameters(), grad(model(x).square().mean(), [*model.parameters()])):
        p.data -= 0.01 * gradient
    stepped()
{EPOCHS}
finish(model)
""",
    "accumulation without modules": f"""{DATA}
weight, count = torch.randn(4, 300, requires_grad=True), 0
def update(x):
    global count
    (x @ weight).square().mean().backward()
    count += 1
    if count % 3 == 0:
        weight.data -= 0.01 * weight.grad
        weight.grad = None
    stepped()
{EPOCHS}
finish(weight)
""",
}
BUILT_LATE = {
    "model and optimizer": f"""{DATA}
model = None
def update(x):
    global model, optimizer, scheduler
    if model is None:
        model = network()
        optimizer = torch.optim.AdamW(model.parameters(), 0.01)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    model(x).square().mean().backward()
    optimizer.step(), scheduler.step(), optimizer.zero_grad(set_to_none=False)
    stepped()
{EPOCHS}
finish(model)
""",
    "optimizer": SETUP.replace("optimizer = torch.optim.AdamW(model.parameters(), 0.01)", "optimizer = None").replace(
        "    optimizer.zero_grad()",
        "    global optimizer\n    optimizer = optimizer or torch.optim.AdamW(model.parameters())\n"
        "    optimizer.zero_grad()",
    )
    + f"{EPOCHS}finish(model)",
}
GENERATORS = {
    "that never yields": f"""{SETUP}
class Engine:
    def pause(self):
        if self.wants_pause:
            yield
    def run_epoch(self):
        self.batches = iter(loader)
        while (x := next(self.batches, None)) is not None:
            update(x)
            yield from self.pause()
    def run(self):
        for epoch in range(4):
            yield from self.run_epoch()
engine = Engine()
engine.wants_pause, engine.running = False, engine.run()
next(engine.running, None)
finish(model)
""",
    "whose caller counts": f"""{STEPS}
import tqdm
total, losses = 0.0, tqdm.tqdm(train())
for step, loss in enumerate(losses):
    total += step * loss * random.random()
    optimizer.param_groups[0]["lr"] = 0.01 / (1 + step)
finish(model, total)
""",
    "whose caller breaks": f"""{STEPS}
def main():
    losses = zip(range(99), train())
    for step, loss in losses:
        if step == 21:
            return loss
finish(main(), model)
""",
    "for each epoch": f"""{SETUP}
def train_epoch():
    yield 1.0
    for x in loader:
        yield update(x)
total = 0.0
for epoch in range(4):
    for step, loss in enumerate(train_epoch()): total += step * loss
finish(model, total)
""",
    "that builds the model": f"""{DATA}
def train():
    model = network()
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    for epoch in range(4):
        yield model
        for x in loader:
            model(x).square().mean().backward()
            optimizer.step(), optimizer.zero_grad()
            stepped()
        yield model
scores = []
for number, trained in enumerate(train()):
    scores.append(number * trained[0].weight.sum().item())
finish(trained, scores)
""",
    "in another": f"""{STEPS}
def delegate():
    yield from train()
def halve():
    for step, loss in enumerate(delegate()):
        if step % 2:
            yield step * loss
total = 0.0
for number, value in enumerate(halve()):
    total += number * value
finish(model, total)
""",
    "that fills a list": f"""{SETUP}
def train():
    yield "first"
    for epoch in range(9):
        yield model[0].weight.sum().item()
        for x in loader:
            yield epoch, {{"loss": update(x)}}
        if epoch == 3:
            return
results = list(
    train()
)
finish(model, results)
""",
    "that runs callbacks around a loop's body": f"""{SETUP}
class Step:
    loss = None
class Steps:
    def __iter__(self):
        total = 0.0
        for x in loader:
            step = Step()
            yield step, x
            total += step.loss
            optimizer.param_groups[0]["lr"] = 0.01 / (1 + total)
        self.total = total
class Epochs:
    def __iter__(self):
        totals = []
        for epoch in range(4):
            steps = Steps()
            yield steps
            totals.append(steps.total)
        self.totals = totals
epochs = Epochs()
for steps in epochs:
    for number, (step, x) in enumerate(steps):
        step.loss = update(x) * number
finish(model, epochs.totals)
""",
    "that validates after each epoch": f"""{SETUP}
def epochs():
    best = None
    for epoch in range(4):
        yield epoch
        best = max(best or 0.0, model[0].weight.abs().sum().item() / (1 + epoch))
    scores.append(best)
scores = []
for epoch in epochs():
    for x in loader:
        update(x)
finish(model, scores)
""",
}
SHAPES = {
    f"{kind}: {name}": text
    for kind, texts in {"manual": MANUAL, "built late": BUILT_LATE, "generator": GENERATORS}.items()
    for name, text in texts.items()
}


@pytest.mark.parametrize("shape", SHAPES)
def test_a_kill_a_stop_and_a_repeated_end_change_no_bit(tmp_path: Path, shape: str) -> None:
    script = Script(tmp_path, SHAPES[shape])
    outcomes = [script.run(4, fault_after=11), script.run(4, fault_after=6, stops=True)]
    checkpoint = newest(script.run_dir)
    outcomes += [script.run(4), script.run(4, fault_after=1)]
    output = "".join(each.output for each in outcomes)
    assert [each.code for each in outcomes] == [KILLED, EXIT_STOPPED, EXIT_OK, EXIT_OK], output
    assert checkpoint and checkpoint.step == 14
    assert output.count("verified the resume") == 2 and "warning" not in output, output
    assert outcomes[2].result == outcomes[3].result == script.expected, output


@pytest.mark.parametrize(
    "caller",
    [
        "losses = list(map(round, train()))",
        "list = sum\nlist(train())",
        "losses = train()\nfor step in range(24):\n    next(losses)",
        "losses = train()\nfor epoch in range(4):\n    for loss in itertools.islice(losses, 6):\n        pass",
        "for loss in map(round, train()):\n    pass",
        "for loss in (round(each) for each in train()):\n    pass",
    ],
    ids=range(6),
)
def test_a_generator_whose_caller_cannot_be_resumed_gets_one_line(tmp_path: Path, caller: str) -> None:
    outcome = Script(tmp_path, f"{STEPS}\n{caller}\nfinish(model)").run(4)
    assert outcome.code == EXIT_REFUSED and "yields to code that a resume can't repeat" in outcome.output
    assert "Traceback" not in outcome.output, outcome.output


def test_such_a_generator_is_rejected_before_its_first_epoch(tmp_path: Path) -> None:
    text = STEPS.replace("yield update(x)", "update(x), print('stepped')\n        yield epoch")
    outcome = Script(tmp_path, f"{text}\nfinish(model, max(train()))").run(4)
    assert outcome.code == EXIT_REFUSED and "--own-resume" in outcome.output and "stepped" not in outcome.output


def test_a_generator_that_only_makes_batches_stays_a_source_of_data(tmp_path: Path) -> None:
    text = f"""{SETUP}
def batches(rows):
    for row in loader.dataset.rows:
        rows.append(row)
        if len(rows) == 4:
            yield torch.stack(rows)
            rows.clear()
for x in batches([]):
    update(x)
finish(model)
"""
    script = Script(tmp_path, text)
    assert script.run(4).result == script.expected and not script.plan.callers


def test_backward_passes_that_train_nothing_are_no_steps(tmp_path: Path) -> None:
    """An attack changes its input, and `max_norm` changes an embedding, both before the optimizer's first step."""
    text = f"""{SETUP}
embedding = nn.Embedding(24, 4, max_norm=0.1)
optimizer.add_param_group({{"params": embedding.parameters()}})
for x in loader:
    model(x.requires_grad_()).sum().backward()
for x in loader:
    shift = torch.zeros_like(x, requires_grad=True)
    for attack in range(4):
        model(x + shift + embedding(torch.randint(24, [4]))).mean().backward()
        shift.data += shift.grad.sign()
    update(x + shift.detach())
finish(model)
"""
    plan = Script(tmp_path, text).plan
    assert [[(site.header, site.ordinal) for site in nest] for nest in plan.nests] == [[("for x in loader", 1)]]
    assert not plan.manual


def test_each_fold_with_manual_updates_is_a_training(tmp_path: Path) -> None:
    folds = "for fold in range(2):\n  model = network()\n  for x in loader:\n    update(x)\n"
    plan = Script(tmp_path, MANUAL["optimizer class"].replace(EPOCHS, folds)).plan
    assert [site.header for site in plan.nests[0]] == ["for x in loader"] and plan.manual == (0,)


def test_a_loop_with_a_single_pass_for_each_manual_update_is_left_out(tmp_path: Path) -> None:
    assert [site.scope for site in Script(tmp_path, MANUAL["engine"]).plan.nests[0]] == ["", ""]


def test_a_script_may_turn_all_warnings_into_errors(tmp_path: Path) -> None:
    script = Script(tmp_path, f"{SETUP}\nimport warnings\nwarnings.simplefilter('error')\n{EPOCHS}\nfinish(model)")
    outcomes = [script.run(4, fault_after=11), script.run(4)]
    output = "".join(each.output for each in outcomes)
    assert [each.code for each in outcomes] == [KILLED, EXIT_OK], output
    assert "verified the resume" in output and "warning" not in output.lower(), output
    assert outcomes[1].result == script.expected
