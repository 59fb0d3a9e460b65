"""Writes training scripts from a seed, by combining the shapes that public programs have."""

import random
from textwrap import indent

OUTER_LOOPS = (
    "for epoch in range(3):\n{body}",
    "for epoch, rate in enumerate([0.5, 0.2, 0.1]):\n{body}\n    history.append(rate)",
    "for epoch in itertools.count():\n{body}\n    if epoch == 2:\n        break",
    "epoch = -1\nwhile (epoch := epoch + 1) < 3:\n{body}\nelse:\n    history.append('complete')",
    "for stage in range(2):\n  for epoch in range(2 * stage, 2 * stage + 1 + stage):\n{body}",
    "for epoch in range(9):\n{body}\n    if epoch == 2:\n        return len(history), model",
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
    "optimizer.zero_grad()\nloss = model(x).square().mean()\nloss.backward()\n{step}",
    "for half in x.split(2):\n    (loss := model(half).square().mean() / 2).backward()\n{step}\noptimizer.zero_grad()",
    "(loss := model(x).square().mean()).backward()\n{step}\nfor p in model.parameters():\n    p.grad *= 0.5",
    "(loss := model(x).square().mean()).backward()\nstate.batches += 1\nif state.batches % 2:\n{indented_step}\n"
    "    optimizer.zero_grad(set_to_none=False)",
    "loss = (model(x) - state.hidden).square().mean()\nstate.hidden = loss.detach() / 2\nloss.backward()\n{step}\n"
    "model.zero_grad()",
)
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
batches = forever(loader)
"""
END = "finish(model, average, state.best, history, *(returned or ()))\n"


def generate(seed: int) -> str:
    """Return a script that follows `forks.PRELUDE`. Consecutive seeds go through all loops and updates."""
    choose = random.Random(seed).choice
    step = f"{choose(STEPS)}\nstepped()"
    update = UPDATES[seed % len(UPDATES)].format(step=step, indented_step=_indented(step))
    inner = INNER_LOOPS[seed % len(INNER_LOOPS)].format(body=_indented(f"{update}\ntotal += loss.item()"))
    epoch = f"total = 0.0\n{inner}\nhistory.append(total)"
    functions = ""
    if choose([True, False]):
        functions = f"def train(model, loader, epoch):\n{_indented(epoch)}\n"
        epoch = "train(model, loader, epoch)"
    body = f"{choose(EPOCH_STARTS)}\n{epoch}\n{choose(EPOCH_ENDS)}"
    outer = OUTER_LOOPS[seed % len(OUTER_LOOPS)].format(body=_indented(body))
    if "return" in outer or choose([True, False]):
        outer = f"def main():\n{_indented(outer)}\nreturned = main()"
    else:
        outer += "\nreturned = None"
    return f"{SETUP.format(optimizer=choose(OPTIMIZERS))}{functions}{outer}\n{END}"


def _indented(text: str) -> str:
    return indent(text, "    ")
