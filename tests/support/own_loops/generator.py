"""Writes training scripts from a seed, by combining the shapes that public programs have."""

import random
from collections.abc import Iterable, Sequence
from textwrap import indent

from own_loops.kinds import LOADERS, SOURCES, STATES, Kind

OUTER_LOOPS = (
    "for epoch in range({epochs}):\n{body}",
    "for epoch, rate in enumerate([0.5 / (1 + n) for n in range({epochs})]):\n{body}\n    history.append(rate)",
    "for epoch in itertools.count():\n{body}\n    if epoch + 1 == {epochs}:\n        break",
    "epoch = -1\nwhile (epoch := epoch + 1) < {epochs}:\n{body}\nelse:\n    history.append('complete')",
    "for stage in range(2):\n  for epoch in range(stage, {epochs} if stage else 1):\n{body}",
    "for epoch in range(99):\n{body}\n    if epoch + 1 == {epochs}:\n        return len(history), model, {results}",
)
INNER_LOOPS = (
    "for x in loader:\n{body}",
    "for i, (x, _) in enumerate(zip(loader, DataLoader(Noisy(12), 4, shuffle=True))):\n{body}\n    total += i",
    "for x in rows[torch.randperm(len(rows))].split(4):\n{body}",
    "order = np.random.permutation(12)\nfor start in range(0, 12, 4):\n    x = rows[order[start : start + 4]]\n{body}",
    "for _ in range(3):\n    x = next(batches)\n{body}",
    "i = 0\nwhile True:\n    x = rows[[random.randrange(12) for _ in range(4)]]\n{body}\n    if (i := i + 1) > 2:\n"
    "        break",
    "for i, x in enumerate(loader):\n    if (i + epoch) % 4 == 1:\n        continue\n{body}",
    "bar = enumerate(loader)\nfor i, x in bar:\n{body}\n    if i == 1 + epoch:\n        break",
    "for x in loader:\n  for _ in range(2):\n{body}",
)
UPDATES = (
    "optimizer.zero_grad()\nloss = (model(x) - target).square().mean()\nloss.backward()\n{step}",
    "for half in x.split(2):\n    (loss := (model(half) - target).square().mean() / 2).backward()\n{step}\n"
    "optimizer.zero_grad()",
    "(loss := (model(x) - target).square().mean()).backward()\n{step}\nfor p in model.parameters():\n"
    "    if p.grad is not None:\n        p.grad *= 0.5",
    "(loss := (model(x) - target).square().mean()).backward()\nstate.batches += 1\nif state.batches % 2:\n"
    "{indented_step}\n    optimizer.zero_grad(set_to_none=False)",
    "loss = (model(x) - target - state.hidden).square().mean()\nstate.hidden = loss.detach().tanh()\nloss.backward()\n"
    "{step}\nmodel.zero_grad()",
)
USES = ("target += np.sin({}).item()", "x = x + np.sin({}).item() * rows[:4]")
"""How a step depends on a kind's value: through its loss alone, or through its batch. The sine keeps it bounded."""
STEPS = (
    "optimizer.step()",
    "optimizer.step()\nscheduler.step()",
    "for each in [optimizer]:\n    each.step()",
    "optimizer.step()\nfor mean, p in zip(average.parameters(), model.parameters()):\n    mean.data.lerp_(p.data, 0.1)",
    "optimizer.param_groups[0]['lr'] = 0.01 * state.generator.random()\noptimizer.step()",
)
OPTIMIZERS = ("SGD(model.parameters(), 0.01, momentum=0.9)", "AdamW(model.parameters(), 0.01)")
EPOCH_STARTS = (
    "pass",
    "scheduler.step()",
    "history.append(evaluate(model))",
    "state.hidden = torch.randn(()) + len(history)",
    "model[0].requires_grad_(epoch != 1)",
    "with torch.no_grad():\n    model[3].weight *= 0.9",
)
EPOCH_ENDS = (
    "pass",
    "scheduler.step()",
    "history.append(evaluate(model))",
    "if (score := evaluate(model)) < state.score:\n    state.score, state.best = score, copy.deepcopy(model)",
)
SETUP = """
class State:
    batches, hidden, score, best, generator = 0, 0.0, 1e9, None, np.random.default_rng(5)
    updates = 0

def report(epoch, loss):
    assert loss.isfinite()  # weights that are NaN would equal any other run's
    state.updates += 1
    weights = hashlib.sha256(repr([p.tolist() for p in model.parameters()]).encode()).hexdigest()
    print(f"update {{state.updates}} in epoch {{epoch}}: {{loss.item()}} {{weights[:8]}}")
    stepped(state.updates)

def forever(loader):
    while True:
        yield from loader

def evaluate(model):
    model.eval()
    with torch.no_grad():
        score = sum(model(x).square().mean().item() for x in DataLoader(held_out, 4))
    model.train()
    return score

model, rows, held_out, state, history = network(), torch.randn(12, 4), Noisy(8), State(), []
average = copy.deepcopy(model).requires_grad_(False)
optimizer = torch.optim.{optimizer}
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
loader = DataLoader(Noisy(12), 4, shuffle=True)
{loader}
batches = forever(loader)
"""
END = "finish(model, average, state.best, history, *returned)\n"
NUM_STATES = 3


def choose_kinds(seed: int) -> list[Kind]:
    """Return a loader, another source of data, and some kinds of state. Consecutive seeds go through all of them."""
    loaders, sources, states = ([*table.values()] for table in (LOADERS, SOURCES, STATES))
    # Each pass through the states has another order, so that all pairs of them meet.
    number, position = divmod(seed * NUM_STATES, len(states))
    if number:
        random.Random(number).shuffle(states)
    return [loaders[seed % len(loaders)], sources[seed % len(sources)], *states[position : position + NUM_STATES]]


def generate(seed: int, kinds: Sequence[Kind] = (), epochs: int = 3) -> str:
    """Return a script that follows `forks.PRELUDE`, and prints a line for each update.

    Consecutive seeds go through all loops and updates. The kinds' variables are global, or those of a function.
    """
    choose = random.Random(seed).choice
    loader = "\n".join(kind.setup for kind in kinds if kind in LOADERS.values())
    setup = _lines(kind.setup for kind in kinds if kind not in LOADERS.values())
    results = f"[{', '.join(kind.result for kind in kinds)}]"
    variables = ", ".join(name for kind in kinds for name in kind.variables)
    outer = OUTER_LOOPS[seed % len(OUTER_LOOPS)]
    has_main = "return" in outer or choose([True, False])
    is_local = has_main and choose([True, False])
    declaration = f"{'nonlocal' if is_local else 'global'} {variables}" if variables else ""

    step = f"{choose(STEPS)}\nreport(epoch, loss)"
    update = UPDATES[seed % len(UPDATES)].format(step=step, indented_step=_indented(step))
    uses = [choose(USES).format(kind.value) for kind in kinds if kind.value]
    batch = _lines(["target = 0.0", *(kind.step for kind in kinds), *uses, update, "total += loss.item()"])
    epoch = f"total = 0.0\n{INNER_LOOPS[seed % len(INNER_LOOPS)].format(body=_indented(batch))}\nhistory.append(total)"
    if choose([True, False]):
        setup = _lines([setup, _function("train(model, loader, epoch)", [declaration, epoch])])
        epoch = "train(model, loader, epoch)"
    body = _lines([*(kind.epoch for kind in kinds), choose(EPOCH_STARTS), epoch, choose(EPOCH_ENDS)])
    loops = outer.format(body=_indented(body), epochs=epochs, results=results)

    if has_main:
        main = ["global loader, optimizer, scheduler", setup if is_local else declaration, loops, f"return {results}"]
        program = ["" if is_local else setup, _function("main()", main), "returned = main()"]
    else:
        program = [setup, loops, f"returned = {results}"]
    return _lines([SETUP.format(optimizer=choose(OPTIMIZERS), loader=loader), *program, END])


def _function(signature: str, body: Iterable[str]) -> str:
    return f"def {signature}:\n{_indented(_lines(body))}"


def _lines(parts: Iterable[str]) -> str:
    return "\n".join(part for part in parts if part)


def _indented(text: str) -> str:
    return indent(text, "    ")
