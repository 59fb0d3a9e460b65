"""Whatever training changes is saved and restored, and what belongs to the process stays with it."""

import ast
import gc
import re
import time

import numpy as np
import pytest
import torch
from cases import by_check
from torch._dynamo.testing import CompileCounterWithBackend
from tracked_scripts import train, train_until

import outlast
from outlast.programs.api.epochs import Epoch
from outlast.programs.api.step import Step
from outlast.programs.state.tracking.derived_tensors import DerivedTensors
from outlast.programs.state.tracking.objects import Scope, attributes
from outlast.programs.state.tracking.ownership import Comparison
from outlast.programs.state.tracking.snapshot import Snapshot, is_same

LIBRARY = """
import collections, threading

class Bounds:
    high = 9.0

class Walk:
    def __init__(self):
        self.bounds, self.position, self.lock = Bounds(), 0.0, threading.Lock()
    def move(self):
        self.position = min(self.position + 0.1, self.bounds.high)
        return self.position

class Logged:
    def __init__(self, inner, file):
        self.inner, self.file, self.moves = inner, open(file, "a"), 0
    def move(self):
        self.moves += 1
        return self.inner.move()

class Frozen(collections.OrderedDict):
    def __init__(self, **values):
        super().__init__(values)
        vars(self).update(values, is_frozen=True)
    def __setitem__(self, key, value):
        assert not vars(self).get("is_frozen")
        super().__setitem__(key, value)

class Codec:
    def __init__(self):
        self.config, self.cache, self.helper = Frozen(size=1), {}, None
    def configure(self, **values):
        self.config = Frozen(**values)
    def encode(self, value):
        self.helper = self.helper or Bounds()
        return self.cache.setdefault(str(value), value)

class Scorer:
    _name, _calls = None, 0
    def score(self, value):
        self._calls += 1
        if self._name is None:
            self._name, self._function = "double", lambda value: 2 * value
        return self._function(value)
"""
RESTORED = {
    "variables that the loop creates": {
        "tail": "if epoch == 0:\n    best_epoch, best, weights = epoch, copy.deepcopy(model), model.state_dict()",
        "result": "best_epoch + 0, best(dataset.x).tolist(), weights['0.bias'].tolist()",
    },
    "totals of microbatches": {
        "setup": "by_epoch, history = collections.defaultdict(list), []",
        "head": "seen, meter = 0, Meter()",
        "microbatch": "seen += len(x); meter.total += loss.item(); by_epoch[int(epoch)].append(loss.detach())",
        "tail": "history.append((seen, meter.total, len(by_epoch[epoch]))); assert history[-1][::2] == (8, 4)",
        "result": "history, by_epoch",
    },
    "opening code that consumes a list": {
        "setup": "stages, rng = [0.1, 0.2, 0.3], np.random.default_rng(0)",
        "head": "shift = stages.pop(0) + rng.random(); model.shift = lambda shift=shift: shift",
        "microbatch": "loss = loss * model.shift()",
    },
    "a sampler's weights, changed in mid-epoch": {
        "setup": "sampler = WeightedRandomSampler(torch.ones(8), 8); loader = DataLoader(dataset, 2, sampler=sampler)",
        "update": "sampler.weights[step % 8] *= 9",
    },
    "objects that weren't passed": {
        "setup": "plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=2, threshold=0.9)\n"
        "ema, shadow, by_id = torch.optim.swa_utils.AveragedModel(model), {}, {}",
        "update": "plateau.step(step.loss); ema.update_parameters(model)\n"
        "for p in model.parameters():\n    shadow[p] = by_id[id(p)] = by_id.get(id(p), 0) / 2 + p.detach()",
        "result": "ema(dataset.x).tolist(), [shadow[p].tolist() for p in model.parameters()]",
    },
    "an object whose state_dict saves only a part": {
        "setup": "log = Meter(); log.losses = []; others = [log]\n"
        "Meter.state_dict = lambda o: {'losses': o.losses[:]}\n"
        "Meter.load_state_dict = lambda o, state: vars(o).update(state)",
        "update": "log.losses.append(step.loss); log.total += step.loss",
        "result": "vars(log)",
    },
    "long collections and large arrays": {
        "setup": "rows, big, counts = [{'n': n} for n in range(3000)], torch.zeros(5_000_000), np.zeros(100_000)",
        "head": "random.shuffle(rows)",
        "update": "big[step] += 1; counts[step] += 1",
        "tail": "for row in rows:\n    row['n'] += 1",
        "result": "rows, big.sum(), counts.sum()",
    },
    "a few records of many, dates and a dictionary's subclass": {
        "setup": "import datetime; rows, log = [{'n': n} for n in range(3000)], []\nclass Entry(dict): pass",
        "tail": "rows[2 * epoch + 1]['n'] = -1; log.append(entry := Entry(at=datetime.datetime.now()))\n"
        "entry.__dict__ = entry",
        "result": "rows, [type(each.at).__name__ for each in log]",
    },
    "a cache with its length": {
        "setup": "model.cached = 0",
        "microbatch": "if model.cached < 2:\n    model.cached = 2\n"
        "    model.register_buffer('table', torch.ones(2), False)\n"
        "loss = loss * model.get_buffer('table').sum()",
    },
    "weights that were copied with their graph": {
        "setup": "wide = lambda: model[0].weight.repeat(500, 1); best = wide()",
        "tail": "if epoch == 0:\n    best = wide()",
        "result": "best.sum().item()",
    },
    "attributes of a list's subclass, per-class tables and an expanded tensor": {
        "setup": "class Ring(list): pass\nring, base = Ring(), torch.ones(1); ring.at, wide = 0, base.expand(4)\n"
        "by_class, confusion = [set() for _ in range(1000)], np.zeros((300, 300))",
        "microbatch": "confusion[1, 2] += 1",
        "update": "ring.at += 1; by_class[1].add(int(step)); base *= 0.9; assert confusion.sum() == step",
        "result": "ring.at, by_class[1], wide",
    },
    "a list and a meter that an epoch gives to a function": {
        "setup": "history = []",
        "head": "seen, meter = [], Meter(); add = lambda s=seen, m=meter: (s.append(1), setattr(m, 'total', len(s)))",
        "update": "add()",
        "tail": "history.append((len(seen), meter.total))",
        "result": "history",
    },
    "a history that the script reloads itself": {
        "setup": "(file := FOLDER / 'history').touch(); history = file.read_text().split()",
        "tail": "history.append(str(epoch + 0)); file.write_text(' '.join(history))",
        "result": "history",
    },
    "nested default dictionaries, a copied LSTM and scores of samples": {
        "setup": "sums = collections.defaultdict(lambda: collections.defaultdict(lambda: 1.0))\n"
        "rnn, dataset.scores = nn.LSTM(3, 2), torch.zeros(20)",
        "microbatch": "dataset.scores[step] = loss.detach()",
        "update": "sums[step % 2][step % 3] += 1\nif step == 2:\n    best = copy.deepcopy(rnn)",
        "result": "[dict(each) for each in sums.values()], best(dataset.x)[0].tolist(), dataset.scores.tolist()",
    },
    "a list that is filled, then replaced by one that another list shares": {
        "setup": "current, groups = [], []",
        "update": "current.append(int(step))\nif step % 5 == 0:\n    current = []; groups.append(current)",
        "result": "current, groups",
    },
    "opening code that reads a list which is both filled and replaced": {
        "setup": "recent = []",
        "head": "model.shift = lambda count=len(recent): count + 1",
        "microbatch": "loss = loss * model.shift()",
        "update": "recent.append(1)\nif step in (5, 10):\n    recent = [1] * 2",
    },
    "the first attribute of a list's subclass": {
        "setup": "class Ring(list):\n    at = 0\nring = Ring()",
        "update": "ring.at += 1",
        "result": "ring.at",
    },
    "views of weights, of tracked tensors and of each other": {
        "setup": "mean, table, views = copy.deepcopy(model), np.zeros((4, 3), order='F'), None",
        "update": "if views is None:\n    flat, batch = torch.zeros(600), torch.zeros(4)\n"
        "    views = [mean[0].weight.detach(), model[0].weight.data[1], table[1:3], torch.from_numpy(table)[0]]\n"
        "    views += [flat[:2], flat[1:3].numpy(), batch, batch[1:]]; del flat, batch\n"
        "for view in views:\n    view += 0.01\nview = None",
        "result": "mean[0].weight.tolist(), table.tolist(), [view.tolist() for view in views]",
    },
    "an optimizer whose state_dict lacks the one that it wraps": {
        "setup": "class Wrapper(torch.optim.Optimizer):\n    def step(self):\n        self.inner.step()\n"
        "optimizer = Wrapper(model.parameters(), {}); optimizer.inner = torch.optim.Adam(model.parameters(), 0.02)",
        "update": "optimizer.inner.param_groups[0]['lr'] *= 0.9",
    },
    "a few elements of large arrays": {
        "setup": "visits, scores = np.zeros(2_200_000), torch.zeros(4_400_000)",
        "update": "visits[1 + 1009 * step] += 1; scores.data[1 + 1009 * step] += 1",
        "result": "visits.sum(), scores.sum()",
    },
    "subclasses of Random": {
        "setup": "class Dice(random.Random):\n    rolls = 0\nearly, late, rolls = Dice(1), None, []",
        "update": "late = late or Dice(2); early.rolls += 1; late.rolls += 1; rolls.append(late.random())",
        "result": "rolls, early.rolls, late.rolls",
    },
    "a library's objects that hold objects, a lock and a file": {
        "setup": "import simulators; walk = simulators.Logged(simulators.Walk(), FOLDER / 'log')",
        "top": "shift = walk.move()",
        "microbatch": "loss = loss * shift",
        "result": "walk.moves",
    },
    "a library's frozen dictionary, cache and helper, and a list of locks": {
        "setup": "import filelock, simulators; codec = simulators.Codec(); locks = None",
        "microbatch": "codec.encode(x.sum().item())",
        "update": "locks = [filelock.FileLock(FOLDER / 'lock')]\nif step == 2:\n    codec.configure(size=2)",
        "result": "codec.config, codec.config.size",
    },
    "an image that reads its file in the loop": {
        "setup": "import PIL.Image; PIL.Image.new('L', (2, 2), 7).save(FOLDER / 'a.png')\n"
        "image = PIL.Image.open(FOLDER / 'a.png')",
        "update": "assert image.getpixel((0, 0)) == 7",
    },
    "a library's object that sets a name and a function together": {
        "setup": "import simulators; scorer = simulators.Scorer()",
        "update": "scorer.score(1)",
        "result": "scorer._calls, scorer.score(2)",
    },
    "shared values and ctypes objects": {
        "setup": "import ctypes, multiprocessing\n"
        "level, counts, raw = multiprocessing.Value('d', 0.0), multiprocessing.Array('i', 3), ctypes.c_long()",
        "microbatch": "loss = loss * (1 + level.value)",
        "update": "counts[step % 3] += 1; raw.value += step",
        "tail": "level.value += 0.5",
        "result": "level.value, counts[:], raw.value",
    },
    "fractions, decimals and subclasses of built-in types": {
        "setup": "import decimal, fractions; share, price, values = fractions.Fraction(0), decimal.Decimal(0), []\n"
        "bases = {str: 'a', float: 0.5, int: 1, tuple: 'ab', collections.deque: 'ab', collections.Counter: 'aab'}\n"
        "kinds = {type(f'Own{base.__name__}', (base,), {}): value for base, value in bases.items()}",
        "update": "share += fractions.Fraction(1, 3); price += decimal.Decimal('0.1')",
        "tail": "values += [kind(value) for kind, value in kinds.items() if epoch == 0]",
        "result": "share, price, [(type(value).__name__, value) for value in values]",
    },
    "a subclass of Counter that each epoch creates": {
        "setup": "history = []\nclass Tally(collections.Counter):\n    n = 0",
        "head": "tally = Tally()",
        "update": "tally[i % 2] += 1; tally.n += 1",
        "tail": "history.append((tally.n, dict(tally)))",
        "result": "history",
    },
    "a large ctypes array, a masked array and a data frame": {
        "setup": "import ctypes, pandas; raw, masked = (ctypes.c_double * 200_000)(), None\n"
        "table = pandas.DataFrame({'sum': [0.0]})",
        "update": "raw[step] = 1; masked = np.ma.masked_less(np.arange(3), step % 3); table.loc[0, 'sum'] += 1",
        "result": "sum(raw), masked, table.to_dict()",
    },
    "new functions, methods and objects of a library": {
        "setup": "import functools, simulators; counts = scale = add = bounds = None",
        "update": "if step == 2:\n    counts, bounds = collections.defaultdict(lambda: 1), simulators.Bounds()\n"
        "    scale = lambda by=2: by * step\n"
        "    add = functools.partial(types.MethodType(lambda o, n: o.high + n, bounds), 1)\n"
        "if counts is not None:\n    counts[step % 7] += scale() + add(); bounds.high += 1",
        "result": "dict(counts)",
    },
    "a scheduler that the loop creates": {
        "setup": "scheduler, decay = None, 0.9",
        "update": "if step == 3:\n    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda n: decay**n)\n"
        "if scheduler:\n    scheduler.step(); decay -= 0.01",
    },
    "metrics that the loop creates": {
        "setup": "import torchmetrics; mean = accuracy = None",
        "update": "if step == 2:\n    mean, accuracy = torchmetrics.MeanMetric(), torchmetrics.Accuracy('binary')\n"
        "if step >= 2:\n    mean.update(step.loss); accuracy(torch.ones(1), torch.tensor([step % 2]))",
        "result": "mean.compute().item(), accuracy.compute().item()",
    },
    "text buffers": {
        "setup": "import io; report, late = io.StringIO(), None; write = report.write",
        "update": "late = late or io.StringIO(); write(f'{step} '); print(step, file=late)",
        "result": "report.getvalue(), late.getvalue()",
    },
    "a replaced loader": {
        "setup": "held_out, sums = DataLoader(Subset(dataset, [0])), []",
        "tail": "sums.append(sum(b.sum() for b in held_out))\n"
        "held_out = DataLoader(Subset(dataset, [epoch + 1, 7]), 2)",
        "result": "sums",
    },
}


@pytest.fixture(autouse=True, scope="module")
def installed_library(tmp_path_factory):
    (folder := tmp_path_factory.mktemp("library") / "site-packages").mkdir()
    (folder / "simulators.py").write_text(LIBRARY)
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(folder)
        yield


@pytest.mark.parametrize("name", by_check(["variables that the loop creates"], release=RESTORED))
def test_a_run_that_is_resumed_repeatedly_ends_as_an_undisturbed_one(tmp_path, capsys, name):
    expected = train(tmp_path / "undisturbed", RESTORED[name])
    for stop in (4, 6, 11):
        train_until(tmp_path / "resumed", RESTORED[name], stop)
    assert train(tmp_path / "resumed", RESTORED[name]) == expected
    assert not re.findall(
        r"warning: .* ha[sd] changed.*|warning: each microbatch changes codec|notice: .*verified",
        capsys.readouterr().out,
    )
    assert train(tmp_path / "resumed", RESTORED[name]) == expected, "a finished run restores its last values"


WITHOUT_WARNING = {
    "a batch of graphs in a variable that existed before the loop": {
        "setup": "import weakref\ndef collate(rows):\n    graph = Meter()\n"
        "    graph.nodes, graph.parent = torch.stack(rows), weakref.ref(graph)\n    return graph\n"
        "loader = DataLoader(dataset, 2, collate_fn=collate); x = next(iter(loader))\n"
        "model.register_forward_pre_hook(lambda _, args: args[0].nodes)",
    },
    "a new layer without weights": {
        "setup": "model[1] = nn.Sequential(nn.Tanh(), nn.Tanh())",
        "update": "if step == 2:\n    model[1] = nn.Sequential(nn.LayerNorm(3, elementwise_affine=False))",
    },
    "a layer that the forward pass replaces, with the same weights": {
        "setup": "class Doubled(nn.Sequential):\n    def forward(self, x):\n        return 2 * self[0](x)\n"
        "model[0] = nn.Sequential(model[0]); model.kind = 'single'\n"
        "def switch(*_):\n    if model.kind == 'single':\n"
        "        model.kind, model[0] = 'doubled', Doubled(model[0][0])\n"
        "model.register_forward_pre_hook(switch)",
    },
    "exhausted iterators, iterators of one step, and a library's string": {
        "setup": "trained, notes = None, {}",
        "update": "trained = filter(lambda p: p.requires_grad, model.parameters())\n"
        "nn.utils.clip_grad_norm_(trained, 1); rows = iter(dataset.x); next(rows)\n"
        "if step == 3:\n    both = itertools.chain(model.parameters(), []); sum(1 for _ in both)\n"
        "    notes['torch'] = torch.__version__",
        "result": "type(notes['torch']), notes",
    },
}


@pytest.mark.parametrize("name", WITHOUT_WARNING)
def test_a_change_that_cannot_alter_the_result_gets_no_warning(tmp_path, capsys, name):
    train_until(tmp_path / "resumed", WITHOUT_WARNING[name], 6)
    assert train(tmp_path / "resumed", WITHOUT_WARNING[name]) == train(tmp_path / "undisturbed", WITHOUT_WARNING[name])
    assert "warning" not in capsys.readouterr().out


def test_what_load_state_dict_replaces_does_not_differ_from_a_peer_that_has_loaded_nothing(tmp_path):
    lines = {
        "setup": "mean = Meter(); mean.weights = [torch.zeros(3)]; others = [mean]\n"
        "Meter.state_dict = lambda o: {'weights': o.weights}\n"
        "Meter.load_state_dict = lambda o, state: vars(o).update(copy.deepcopy(state))",
        "top": "if step == 9:\n    (FOLDER / 'summary').write_text(repr(run._loop.tracker.summary))",
        "update": "mean.weights[0].lerp_(model[0].bias.detach(), 0.1)",
    }
    for folder, stop in (("peer", 9), ("loaded", 6), ("loaded", 9)):
        train_until(tmp_path / folder, lines, stop)
    summaries = [ast.literal_eval((tmp_path / folder / "summary").read_text()) for folder in ("peer", "loaded")]
    assert "Meter.weights" in summaries[1]
    assert "Meter.weights" not in [name for name, *_ in Comparison().differing(summaries)]


def test_a_forward_pass_that_changes_only_trained_weights_is_named_and_the_advice_works(tmp_path, capsys):
    lines = {
        "setup": "nn.init.zeros_(model[2].bias)\n"
        "def clamp(layer, _):\n    layer.bias.data.clamp_(-0.01, 0.01)\n"
        "model[2].register_forward_pre_hook(clamp)"
    }
    train_until(tmp_path / "resumed", lines, 2)
    assert re.search(r"warning: model.2.bias changed during microbatch 1, .*check=False", capsys.readouterr().out)
    assert train(tmp_path / "resumed", lines, check=False) == train(tmp_path / "undisturbed", lines)


def test_a_layer_whose_creation_shifts_the_first_microbatchs_random_numbers_is_named(tmp_path, capsys):
    lines = {
        "setup": "helper = Meter(); helper.probe = None",
        "microbatch": "helper.probe = helper.probe or nn.Linear(1, 1); loss = loss * torch.rand(())",
    }
    with pytest.raises(SystemExit, match="2"):
        train(tmp_path, lines)
    assert re.search(r"it created the layer \S*helper.probe", capsys.readouterr().err)


def test_the_list_of_saved_values_omits_the_private_attributes_of_a_library(tmp_path, capsys):
    lines = {"setup": "import simulators; scorer, total = simulators.Scorer(), 0", "update": "total += scorer.score(1)"}
    train_until(tmp_path, lines, 4)
    assert "also saving what training has changed: total;" in capsys.readouterr().out


QUEUE = """dataset.at = 0
def take(self, index):
    self.at += 1
    return self.x[{}]
Rows.__getitem__ = take"""


def test_a_dataset_that_keeps_its_position_is_rejected_with_the_attribute(tmp_path, capsys):
    with pytest.raises(SystemExit, match="2"):
        train(tmp_path, {"setup": QUEUE.format("self.at % 8")})
    error = capsys.readouterr().err
    assert "reading changes dataset.at" in error and "check" not in error


def test_an_unchecked_run_gets_a_warning_for_such_a_dataset_but_not_for_a_counter(tmp_path, capsys):
    train(tmp_path / "counter", {"setup": QUEUE.format("index")})
    assert "reading changes" not in capsys.readouterr().out
    train(tmp_path / "position", {"setup": QUEUE.format("self.at % 8")}, check=False)
    assert "warning: the dataset gives other samples when" in capsys.readouterr().out


DERIVED = """reference = copy.deepcopy(model).to(torch.bfloat16).requires_grad_(False)
norm = nn.utils.get_total_norm(model.parameters()).detach()
rounded = (model[0].weight.detach() * 127).round().to(torch.int8)
target.load_state_dict(model.state_dict())
if run.step == 0:
    baseline = model(dataset.x)"""


def test_what_is_computed_from_the_weights_inside_the_run_keeps_its_first_values(tmp_path, capsys):
    lines = {
        "setup": "target = copy.deepcopy(model)",
        "update": "model[0].bias.data += 0.1 * (reference[0].bias + norm * rounded[0] / 127 + target[0].bias.data)",
    }
    above = DERIVED.partition("if run.step")[0]
    expected = train(tmp_path / "above", lines | {"setup": f"{lines['setup']}\n{above}"})
    assert "reference" not in capsys.readouterr().out, "an earlier copy is the same in each process, so it isn't stored"
    for stop in (4, 6):
        train_until(tmp_path / "inside", lines | {"entered": DERIVED}, stop)
    assert train(tmp_path / "inside", lines | {"entered": DERIVED}) == expected
    assert "warning" not in capsys.readouterr().out and not torch.overrides.has_torch_function([torch.ones(1)])


def test_a_derived_tensor_stays_known_after_a_garbage_collection_and_thousands_of_others():
    source = torch.ones(3)
    derived = DerivedTensors()
    derived.start([source])
    try:
        kept = source * 2
        cycle = [kept.untyped_storage()]
        cycle.append(cycle)
        del cycle
        gc.collect()
        for _ in range(3000):
            source + 1
    finally:
        derived.stop()
    assert kept in derived and kept[1:] in derived
    assert not any(torch.ones(3) in derived for _ in range(100))


def test_what_a_compiled_or_mapped_model_computes_before_the_loop_keeps_its_first_values(tmp_path):
    lines = {
        "setup": "compiled = torch.compile(model[0], backend='aot_eager'); compiled(dataset.x)",
        "update": "model[0].bias.data += 0.1 * (outputs[0] + mapped[1])",
    }
    derived = "outputs, mapped = compiled(dataset.x).detach(), torch.vmap(model[0])(dataset.x).detach()"
    expected = train(tmp_path / "above", lines | {"setup": f"{lines['setup']}\n{derived}"})
    train_until(tmp_path / "inside", lines | {"entered": derived}, 4)
    assert train(tmp_path / "inside", lines | {"entered": derived}) == expected


def adds_in_place(total, weight, data):
    total.add_(weight * data)


def adds_to_data(total, weight, data):
    return total.data.add_(weight * data)


def replaces_data(total, weight, data):
    total.data = weight * data


def masks(total, weight, data):
    total.add_((weight * data)[data > 0].mean() + 1)  # the mask breaks the graph


@pytest.mark.parametrize("backend", ["eager", "aot_eager"])
@pytest.mark.parametrize(
    ("function", "mode"),
    [
        (adds_in_place, torch.no_grad),
        (adds_in_place, torch.inference_mode),
        (adds_to_data, torch.no_grad),
        (replaces_data, torch.no_grad),
        (masks, torch.no_grad),
    ],
)
def test_a_tensor_into_which_a_compiled_function_writes_a_derived_value_is_derived(function, backend, mode):
    torch.compiler.reset()
    counter = CompileCounterWithBackend(backend)
    compiled = torch.compile(function, backend=counter)
    weight, data = torch.ones(3), torch.ones(3)
    derived = DerivedTensors()
    derived.start([weight])
    try:
        with mode():
            total = torch.zeros(3)
            compiled(total, weight, data)
    finally:
        derived.stop()
    assert total in derived and data not in derived
    assert counter.frame_count > 0


def test_data_and_copies_of_frozen_weights_that_are_made_inside_the_run_are_not_stored(tmp_path, capsys):
    lines = {
        "setup": "model[1].base = nn.Linear(500, 500).requires_grad_(False)",
        "entered": "reference, shapes = copy.deepcopy(model).to(torch.bfloat16), copy.deepcopy(model).to('meta')\n"
        "data, zeros = torch.ones(250_000).to(model[0].weight), model[0].weight.new_zeros(250_000)",
    }
    train_until(tmp_path, lines, 2)
    assert sum(file.stat().st_size for file in tmp_path.glob("checkpoints/*/*")) < 100_000
    assert "warning" not in capsys.readouterr().out


def test_a_generator_that_first_draws_in_an_open_step_is_exported_as_it_was_committed(tmp_path):
    lines = {
        "setup": "rng = random.Random(1)",
        "top": "if step == 4:\n    run._loop.open_step(may_export=True)  # as a group with peers does\n"
        "    rng.random(); exported = [record.name for record in run._loop.tracker.state().records]",
        "result": "'main().rng' in exported, 'main().epoch' in exported",
    }
    assert train(tmp_path, lines).endswith("False, True]")


def test_large_arrays_are_hashed_only_for_the_start_and_for_checkpoints_if_that_is_slow(tmp_path, monkeypatch):
    lines = {"setup": "visits = np.zeros(2_200_000)", "update": "visits[1] += step == 7", "result": "int(visits[1])"}
    calls, compare = [], Snapshot.compare_completely
    monkeypatch.setattr(Snapshot, "compare_completely", lambda snapshot: calls.append(compare(snapshot)))
    monkeypatch.setattr("outlast.programs.state.tracking.tracker._HASHING_SHARE", 1e-12)
    train_until(tmp_path, lines, 8)
    assert len(calls) == 4, "when the loop begins, after steps 1 and 2, and for the checkpoint"
    assert train(tmp_path, lines).endswith(", 1]")


def test_a_pool_of_earlier_samples_is_named_when_it_makes_a_resumed_microbatch_impure(tmp_path, capsys):
    lines = {
        "setup": "pool = []",
        "microbatch": "if len(pool) < 3:\n    pool.append(x)\nelse:\n"
        "    loss = loss + model(pool[step % 3]).mean(); pool[step % 3] = x.clone()",
    }
    train_until(tmp_path, lines, 6)
    with pytest.raises(SystemExit):
        train(tmp_path, lines)
    assert "it changes pool, which belongs in the update" in capsys.readouterr().err


def test_checks_add_nothing_to_gradients_that_a_script_collects_on_its_parameters(tmp_path):
    lines = {
        "setup": "bias, counts = model[0].bias, []; bias.grad_sample = None",
        "microbatch": "bias.grad_sample = [*(bias.grad_sample or ()), x]",
        "update": "counts.append(len(bias.grad_sample)); bias.grad_sample = None",
        "result": "counts",
    }
    train_until(tmp_path, lines, 6)
    assert train(tmp_path, lines).endswith(f"{[1] * 12}]")


def test_an_earlier_trainings_epoch_equals_the_int_that_a_restart_restores() -> None:
    assert is_same(2, Epoch(2)) and is_same(Step(2), 2)
    assert not (is_same(2, Epoch(3)) or is_same(1, True) or is_same(2.0, Step(2)))


def test_the_log_names_what_is_saved_and_accumulated_but_shows_no_value(tmp_path, capsys):
    lines = {"setup": "seen, token = 0, ''", "microbatch": "seen += len(x)", "update": "token = 'hunter2'"}
    train_until(tmp_path, lines, 1)
    out = capsys.readouterr().out
    assert "changed: seen, token;" in out and "hunter2" not in out
    assert "warning: each microbatch changes seen," in out


@pytest.mark.parametrize(("place", "is_passed"), [("setup", True), ("setup", False), ("head", False)])
def test_a_scaler_that_was_not_passed_is_named_once(tmp_path, capsys, place, is_passed):
    creation = "scaler = torch.amp.GradScaler('cpu', 1.0)" + "; others = [scaler]" * is_passed
    train(tmp_path, {place: creation, "microbatch": "loss = scaler.scale(loss)"})
    assert capsys.readouterr().out.count("GradScaler that wasn't passed") == (not is_passed)


def test_enumerate_and_zip_around_the_loop_are_named_and_text_arguments_are_not_stored(tmp_path, capsys):
    def train_epoch(epoch, token):
        for (_, step), _ in zip(epoch.steps(), range(9), strict=False):
            for x in step:
                model(x).sum().backward()
            model.zero_grad()

    model = torch.nn.Linear(1, 1)
    with outlast.run(tmp_path, model, data=[torch.ones(1)] * 3, steps=2) as run:
        for _, epoch in enumerate(run.epochs()):
            train_epoch(epoch, "hunter2")
    assert re.findall(r"warning: (\w+)\(\) around", capsys.readouterr().out) == ["enumerate", "zip"]
    assert not any(b"hunter2" in file.read_bytes() for file in tmp_path.glob("checkpoints/*/*"))


@pytest.mark.parametrize("clock", ["time", "perf_counter"])
def test_a_time_budget_starts_again(tmp_path, clock):
    lines = {"setup": "began = None", "top": f"began = began or round(time.{clock}() - 2e-5, 5) + 1e-9"}
    lines["top"] += "\nbegan = round(began, 9)"  # a reading with a coarser value could be any number
    train_until(tmp_path, lines, 6)
    assert train(tmp_path, lines | {"result": f"began > {getattr(time, clock)()}"}).endswith("True]")


@pytest.mark.parametrize("clock", ["time", "perf_counter"])
def test_the_time_since_a_reading_above_the_loop_goes_on_growing(tmp_path, clock):
    lines = {
        "setup": f"began, own = time.{clock}(), time.{clock}(); durations, constant = [], {getattr(time, clock)()}",
        "update": f"time.sleep(step == 1); durations.append(time.{clock}() - began)",
        "result": "durations == sorted(durations), own - began > 1, constant",
    }
    for stop in (4, 6, 11):
        train_until(tmp_path, lines, stop, untracked=["own"])
    constant = lines["setup"].rpartition(" ")[2]
    assert train(tmp_path, lines, untracked=["own"]).endswith(f"True, True, {constant}]")


def test_of_the_values_that_differ_between_groups_only_flags_and_their_own_totals_are_dropped():
    leader = {"best": ("a", "float", True, False), "opened": ("a", "bool", True, False)}
    own = [{"used": (digest, "float", True, False), "step": ("a", "int", True, False)} for digest in "ab"]
    comparison = Comparison()
    found = [{name: is_own for name, is_own, _ in comparison.differing([own[0] | leader, own[1]])} for _ in range(2)]
    assert found == [{"best": False, "opened": True}, {"best": False, "opened": True, "used": True}]


def test_a_snapshot_runs_no_user_code():
    def fail(*_):
        raise AssertionError

    hooks = dict.fromkeys(("__getattr__", "__iter__", "__len__", "__eq__", "__repr__", "items"), fail)
    classes = [type("Guarded", (base,), hooks | {"value": property(fail)}) for base in (object, list, dict)]
    snapshot = Snapshot({"root": (root := [cls() for cls in classes])}, Scope())
    root[0].count = 1
    assert [change.name for change in snapshot.changes()] == ["root[0].count"]


def test_a_module_that_hides_its_dictionary_has_no_attributes():
    pytest.importorskip("cryptography", "41")  # which has moved that module
    assert attributes(pytest.importorskip("cryptography.hazmat.bindings._rust")._openssl.lib) == {}


def test_a_program_may_hold_cythons_types():
    """The `__module__` of their metaclass is a descriptor instead of a name."""
    function_type = type(np.random.default_rng)
    snapshot = Snapshot({"root": (root := [function_type, type(function_type), np.random.default_rng])}, Scope())
    root.append(1)
    assert [change.name for change in snapshot.changes()] == ["root"]
