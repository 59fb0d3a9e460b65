"""Objects that training creates or changes come back, so that a script ends as it does without outlast."""

from pathlib import Path

import pytest
from own_loops.forks import KILLED, Script

from outlast.errors import EXIT_STOPPED

TEMPLATE = """
def main():
    model, loader = network(), DataLoader(Noisy(20), 4, shuffle=True)
    optimizer = torch.optim.SGD(model.parameters(), 0.05, momentum=0.9)
{setup}
    for epoch in range(6):
{head}
        for x in loader:
            loss = model(x).square().mean()
{loss}
            loss.backward()
            optimizer.step(), optimizer.zero_grad()
{update}
            stepped()
    finish(model, {result})
main()
"""
PROGRAMS = {
    "views of a dictionary that training has made": {
        "setup": "    views = {}",
        "update": """
            if not views:
                totals = {"loss": 0.0}
                views.update(totals=totals, keys=totals.keys(), values=totals.values(), items=totals.items())
            views["totals"][f"epoch {epoch}"] = loss.item()""",
        "result": "[[*view] for view in views.values()]",
    },
    "objects of classes that one function has defined": {
        "setup": """
    def scaling(factor):
        class Scale:
            def __call__(self, loss): return factor * loss
        return Scale
    def counted(inner):
        class Wrapper(inner):
            calls = 0
        return Wrapper
    global Halve
    class Halve:
        def __call__(self, loss): return loss / 2
    hidden, Halve = Halve, counted(scaling(0.9))  # as with a decorator
    kinds = [scaling(0.5), hidden, counted(scaling(0.7)), counted(scaling(1.2)), scaling(1.5)]
    scales = []""",
        "head": "        scales.append(kinds[epoch % 5]())",
        "loss": "            for scale in scales: loss = scale(loss)",
    },
    "objects whose parts have weak references to them": {
        "setup": """
    import weakref
    class Node:
        def __init__(self, parent=None):
            self.value = random.random()
            self.parent, self.child = (weakref.ref(parent), None) if parent else (None, Node(self))
    nodes = []""",
        "loss": """
            nodes.append(Node())
            loss = loss * sum(node.child.parent().value for node in nodes) / len(nodes)""",
    },
    "a cache whose keys have the addresses of arrays": {
        "setup": """
    rows = [np.ones(4) for _ in range(os.getpid() % 1000 + 2)][-2:]  # each process has other addresses
    cache = {(id(rows[0]), 0): torch.rand(1)}""",
        "loss": "            loss = loss * cache.setdefault((id(rows[epoch % 2]), 0), torch.rand(1)).sum()",
    },
    "an optimizer and a scheduler that are made at unfreezing": {
        "setup": """
    model[0].requires_grad_(False)
    scheduler, warmup = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9), 8""",
        "head": """
        if epoch == 1:
            model[0].requires_grad_(True)
            optimizer = torch.optim.AdamW(model.parameters(), 0.02)
            scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda n: min(1, n / warmup) / (1 + epoch))""",
        "update": "            scheduler.step()",
    },
    "a new scheduler for the first optimizer": {
        "setup": "    schedules, scheduler = torch.optim.lr_scheduler, None",
        "head": """
        if epoch in (1, 3):
            stages = [schedules.LinearLR(optimizer, total_iters=3), schedules.CosineAnnealingLR(optimizer, 20)]
            scheduler = schedules.SequentialLR(optimizer, stages, [3])""",
        "update": "            scheduler and scheduler.step()",
    },
    "a model on the meta device": {
        "setup": "    reference = nn.Linear(400, 100, device='meta')",
        "loss": "            loss = loss * reference.weight.numel() / 40_000",
    },
    "data frames": {
        "setup": """
    import pandas as pd
    log, means = pd.DataFrame(columns=["epoch", "loss"]), pd.DataFrame({"mean": [1.0]})""",
        "head": """
        if epoch:
            means = pd.concat([means, pd.DataFrame({"mean": [log.loss.mean()]})], ignore_index=True)""",
        "loss": "            loss = loss * means['mean'].sum() / len(means)",
        "update": "            log.loc[len(log)] = [epoch, loss.item()]",
        "result": "log.to_dict(), means.to_dict(), log.dtypes.tolist()",
    },
    "a replay buffer beside nested data, and an averaged model that begins late": {
        "setup": """
    import collections
    dialogues = [[{"ids": [d, t]} for t in range(60)] for d in range(400)]
    memory, average = collections.deque(maxlen=25_000), None""",
        "head": """
        memory.extend((np.float32([epoch, i]), random.random()) for i in range(9000))
        if epoch == 1:
            average = torch.optim.swa_utils.AveragedModel(model, avg_fn=lambda old, new, _: 0.9 * old + 0.1 * new)""",
        "loss": "            loss = loss * random.choice(memory)[1]",
        "update": "            average and average.update_parameters(model)",
        "result": "average, len(memory)",
    },
}


@pytest.mark.parametrize("name", PROGRAMS)
def test_a_script_that_is_interrupted_in_three_epochs_ends_as_the_plain_one(tmp_path: Path, name: str) -> None:
    places = dict.fromkeys(("setup", "head", "loss", "update", "result"), "")
    script = Script(tmp_path, TEMPLATE.format_map(places | PROGRAMS[name]))
    outcomes = [script.run(4, 10), script.run(4, 6, stops=True), script.run(4, 9), script.run(4)]
    output = "".join(outcome.output for outcome in outcomes)
    assert [outcome.code for outcome in outcomes] == [KILLED, EXIT_STOPPED, KILLED, 0], output
    assert outcomes[-1].result == script.expected and "warning" not in output.lower(), output
