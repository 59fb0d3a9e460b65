"""The kinds of state and data that `generator.py` adds to a script. Their code may use the names in its `SETUP`."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Kind:
    """The code for one kind of state or data. No two kinds that a script can have share a variable.

    Attributes:
        setup: Runs before the loops.
        epoch: Runs at the top of each epoch.
        step: Runs before each forward pass, and may use the batch `x`.
        value: An expression for a number on which that pass then depends.
        result: An expression for what is compared at the end, besides the weights.
        variables: Those that hold its state. The generator declares them, and a test may hide one from the tracker.
    """

    setup: str = ""
    epoch: str = ""
    step: str = ""
    value: str = ""
    result: str = "None"
    variables: tuple[str, ...] = ()


STATES = {
    "scheduler made at unfreezing": Kind(
        setup="model[1].requires_grad_(False)\nwarmup = None",
        epoch="""
if epoch == 2:
    model[1].requires_grad_(True)
    warmup = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda n: min(1, (n + 1) / 12))""",
        step="warmup and warmup.step()",
        result="warmup.last_epoch",
        variables=("warmup",),
    ),
    "closure": Kind(
        setup="""
def make_meter():
    count, seen = 0, []
    def meter(number):
        nonlocal count
        count += 1
        seen.append(number)
        return sum(seen) / count + count / 10
    return meter
meter = make_meter()""",
        value="meter(x.mean().item())",
        result="meter(0)",
        variables=("meter",),
    ),
    "last logits": Kind(
        setup="vocabulary = torch.randn(4, 20_000, requires_grad=True)",
        step="logits = x @ vocabulary",
        value="logits.std().item()",
    ),
    "slots": Kind(
        setup="""
class Baseline:
    __slots__ = ("mean", "previous")
    def __init__(self, mean, previous=None): self.mean, self.previous = mean, previous
baseline = Baseline(0.0)""",
        epoch="baseline = Baseline(baseline.mean / 2, baseline) if epoch % 2 else baseline",
        step="baseline.mean += x.std().item() / 4",
        value="baseline.mean",
        result="baseline.mean, baseline.previous.previous.mean",
        variables=("baseline",),
    ),
    "optimizer made at unfreezing": Kind(
        setup="model[3].bias.requires_grad_(False)",
        epoch="""
if epoch == 1:
    model[3].bias.requires_grad_(True)
    optimizer = torch.optim.AdamW(model.parameters(), 0.02)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 40)""",
    ),
    "__getstate__": Kind(
        setup="""
import threading
class Statistics:
    def __init__(self): self.lock, self.sums = threading.Lock(), np.zeros(4)
    def __getstate__(self): return {"sums": self.sums}
    def __setstate__(self, values): self.lock, self.sums = threading.Lock(), values["sums"]
    def add(self, x):
        with self.lock:
            self.sums += x.abs().mean(0).numpy() / 4
        return float(self.sums.mean())
statistics = Statistics()""",
        epoch="statistics = Statistics() if epoch % 3 == 2 else statistics",
        value="statistics.add(x)",
        result="statistics.sums.tolist()",
        variables=("statistics",),
    ),
    "meta tensor": Kind(
        setup="skeleton, shapes = nn.Linear(400, 100, device='meta'), torch.empty(4, 400, device='meta')",
        step="traced = skeleton(shapes)",
        value="traced.numel() / 1000",
    ),
    "data frame": Kind(
        setup="import pandas as pd\ntable = pd.DataFrame({'epoch': [0.0], 'spread': [1.0]})",
        epoch="table = pd.concat([table, table.tail(1)], ignore_index=True) if epoch % 2 else table",
        step="table.loc[len(table)] = [epoch, x.std().item()]",
        value="float(table.spread.sum()) / 10",
        result="table.to_dict(), table.dtypes.tolist()",
        variables=("table",),
    ),
    "replay buffer": Kind(
        setup="""
import collections
Transition = collections.namedtuple("Transition", "observation reward")
memory = collections.deque(maxlen=22_000)""",
        epoch="memory.extend(Transition(np.float32([epoch, n]), random.random()) for n in range(8000))",
        step="memory.append(Transition(x[0, :2].numpy().copy(), x.mean().item()))",
        value="random.choice(memory).reward",
        result="len(memory), sum(each.reward + float(each.observation[0]) for each in memory)",
        variables=("memory",),
    ),
    "closure made in training": Kind(
        setup="""
def make_decay(rate):
    level = 2.0
    def decay():
        nonlocal level
        level *= rate
        return level
    return decay
decay = lambda: 0.0""",
        epoch="decay = make_decay(0.9 - epoch / 20) if epoch % 3 == 1 else decay",
        value="decay()",
        result="decay()",
        variables=("decay",),
    ),
    "logits that the next step reads": Kind(
        setup="classes, scores = torch.randn(4, 20_000), torch.zeros(4, 20_000)",
        step="drift = scores.std().item()\nscores = x @ classes",
        value="drift",
        variables=("scores",),
    ),
    "nested dataset": Kind(  # with over 100,000 objects
        setup="dialogues = [[{'ids': [d, t]} for t in range(50)] for d in range(1000)]\nvisits = {}",
        step="turn = random.choice(dialogues[-1][:3])\nturn['ids'].append(epoch)\nvisits[len(visits)] = turn",
        value="len(turn['ids']) / 4 + len(visits) / 10",
        result="dialogues[-1][:3], visits",
        variables=("dialogues", "visits"),
    ),
}

_FILE = """
with open("../rows", "wb") as written:
    written.write({})
"""
_BINARY_FILE = _FILE.format("np.random.rand(200).tobytes()")
SOURCES = {
    "generator": Kind(
        setup="""
def shuffled():
    while True:
        for number in torch.randperm(5).tolist():
            yield number / 5 + random.random()
source = shuffled()""",
        value="next(source)",
    ),
    "binary file": Kind(
        setup=f"{_BINARY_FILE}source = open('../rows', 'rb')", value="np.frombuffer(source.read(8))[0]"
    ),
    "generator that reads a loader": Kind(
        setup="source = forever(DataLoader(Noisy(10), 2, shuffle=True))", value="next(source).mean().item()"
    ),
    "generator made in each epoch": Kind(
        setup="source = None",
        epoch="source = (number / 20 + np.random.rand() for number in np.random.permutation(20))",
        value="next(source)",
        variables=("source",),
    ),
    "text file": Kind(
        setup=_FILE.format(r"b''.join(b'%f\n' % random.random() for _ in range(200))") + "source = open('../rows')",
        value="float(source.readline())",
    ),
    "file opened in each epoch": Kind(
        setup=f"{_BINARY_FILE}source = None",
        epoch="source = open('../rows', 'rb')\nsource.seek(80 * epoch)",
        value="np.frombuffer(source.read(8))[0]",
        variables=("source",),
    ),
    "generator with an RNG of its own": Kind(
        setup="""
def packed(rng):
    pending = []
    while True:
        while len(pending) < 4:
            pending += rng.random(3).tolist()
        yield pending.pop(rng.integers(4))
source = packed(np.random.default_rng(7))""",
        value="next(source)",
    ),
}
"""What the body of the innermost loop reads besides its batch."""

_WORKER = "num_workers=1, multiprocessing_context='fork'"
_SHUFFLING = """
class Shuffling(torch.utils.data.IterableDataset):
    def __init__(self): self.items = [*torch.randn(12, 4)]
    def __iter__(self):
        random.shuffle(self.items)
        yield from self.items
"""
LOADERS = {
    "loader with a generator of its own": Kind(
        setup="loader = DataLoader(Noisy(12), 4, shuffle=True, generator=torch.Generator().manual_seed(4))"
    ),
    "dataset made in each epoch": Kind(epoch="loader = DataLoader(Noisy(12), 4, shuffle=True)"),
    "list that a worker shuffles": Kind(setup=f"{_SHUFFLING}loader = DataLoader(Shuffling(), 4, {_WORKER})"),
    "loader made in each epoch": Kind(
        setup="samples = Noisy(24)",
        epoch="loader = DataLoader(torch.utils.data.Subset(samples, random.sample(range(24), 12)), 4, shuffle=True)",
    ),
    "generator as the loader": Kind(
        epoch="loader = (rows[part] + torch.randn(4, 4) for part in torch.randperm(12).split(4))"
    ),
    "persistent worker": Kind(
        setup=f"loader = DataLoader(Noisy(12), 4, shuffle=True, persistent_workers=True, {_WORKER})"
    ),
    "loader behind a generator": Kind(
        setup="""
class OnDevice:
    def __init__(self, loader): self.loader = loader
    def __iter__(self):
        for batch in self.loader:
            yield batch.to("cpu")
loader = OnDevice(loader)"""
    ),
    "list that the main process shuffles": Kind(  # only for a loop's header, so `batches` doesn't read it
        setup=f"{_SHUFFLING}shuffling = DataLoader(Shuffling(), 4)", epoch="loader = shuffling"
    ),
}
"""What replaces the script's `loader`, with three batches of four rows too."""
