"""Whatever training changes is saved and restored, or named, and what belongs to the process stays with it."""

import copy
import random
import re
import signal
from collections import deque
from types import SimpleNamespace

import numpy as np
import pytest
from tracked_scripts import train, train_until

from outlast.programs.state.tracking import snapshot
from outlast.programs.state.tracking.objects import Scope
from outlast.programs.state.tracking.ownership import ClockReadings
from outlast.programs.state.tracking.records import RecordReader, RecordWriter
from outlast.programs.state.tracking.snapshot import Snapshot
from tests.unit.programs.state.test_tracking import installed_library as installed_library


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(
    "lines",
    [
        {"entered": "value = torch.ao.quantization.quantize_dynamic(model)"},
        {
            "setup": "model[0].requires_grad_(False)",
            "entered": "value = copy.deepcopy(model[0])",
            "update": "model[0].requires_grad_(True)",
        },
    ],
    ids=["packed weights", "weights that are trained only later"],
)
def test_a_copy_inside_the_run_that_is_not_saved_is_named(tmp_path, capsys, lines):
    for stop in (4, 6):
        train_until(tmp_path, lines, stop)
    assert re.search(r"warning: value.* was computed from the training state", capsys.readouterr().out)


def test_shuffled_samples_and_a_cache_of_samples_are_not_stored(tmp_path):
    lines = {
        "setup": "rows, dataset.cache = [torch.zeros(2000) for _ in range(500)], {}\n"
        "Rows.__getitem__ = lambda self, i: self.cache.setdefault(i, self.x[i].repeat(50_000))[:3]",
        "head": "random.shuffle(rows)",
        "microbatch": "activations = x.repeat(50_000, 1)",
    }
    train(tmp_path, lines)
    assert sum(file.stat().st_size for file in tmp_path.glob("checkpoints/*/*")) < 100_000


def test_a_flag_that_guards_a_file_is_not_restored(tmp_path, capsys):
    lines = {
        "setup": "is_initialized, log = False, None",
        "update": "if not is_initialized:\n    is_initialized, log = True, open(FOLDER / 'log', 'a')\n"
        "print(step, file=log, flush=True)",
    }
    train_until(tmp_path, lines, 6)
    train(tmp_path, lines)
    assert (tmp_path / "log").read_text().split() == [*map(str, range(1, 13))]
    assert "not restoring is_initialized" in capsys.readouterr().out


def test_a_flag_that_a_signal_handler_sets_is_not_restored(tmp_path, capsys, request):
    request.addfinalizer(lambda: signal.signal(signal.SIGURG, signal.SIG_DFL))
    lines = {
        "setup": "stop = False\ndef handle(*_):\n    nonlocal stop\n    stop = True\n"
        "signal.signal(signal.SIGURG, handle)",
        "update": "if step == 5:\n    signal.raise_signal(signal.SIGURG)\nif stop:\n    run.end()",
        "result": "run.step, signal.getsignal(signal.SIGURG) is handle",
    }
    assert train(tmp_path, lines).endswith(" 5, True]")
    assert "not saving stop: a signal handler set it" in capsys.readouterr().out
    assert train(tmp_path, lines, resume=True).endswith(" 12, True]")


def test_a_flag_is_not_restored_although_its_handler_has_often_run_without_setting_it(tmp_path, request):
    request.addfinalizer(lambda: signal.signal(signal.SIGURG, signal.SIG_DFL))
    lines = {
        "setup": "import time\nstop = False\ndef handle(*_):\n    nonlocal stop\n    stop = run.step == 4\n"
        "signal.signal(signal.SIGURG, handle)",
        "update": "for _ in range(4 * (step <= 5)):\n"
        "    start = time.monotonic()\n"
        "    signal.raise_signal(signal.SIGURG)\n"
        "    time.sleep(time.monotonic() - start)\n"
        "if stop:\n"
        "    run.end()",
        "result": "run.step",
    }
    assert train(tmp_path, lines).endswith(" 5]")
    assert train(tmp_path, lines, resume=True).endswith(" 12]")


def test_a_signal_handler_may_interrupt_the_comparison_of_the_variables(tmp_path, monkeypatch, request):
    request.addfinalizer(lambda: signal.signal(signal.SIGURG, signal.SIG_DFL))
    compare, lengths = snapshot._compare, set()

    def interrupted(entry, *args):
        if entry.name == "main().history" and len(entry.value) not in lengths:
            lengths.add(len(entry.value))
            signal.raise_signal(signal.SIGURG)
        return compare(entry, *args)

    lines = {
        "setup": "history = []\nsignal.signal(signal.SIGURG, lambda *_: None)",
        "update": "history.append(step)",
        "result": "history",
    }
    monkeypatch.setattr(snapshot, "_compare", interrupted)
    train_until(tmp_path, lines, 6)
    assert lengths and train(tmp_path, lines).endswith(f" {[*range(1, 13)]}]")


def test_an_exception_after_a_restore_says_how_to_exclude_a_name(tmp_path):
    lines = {"setup": "used = 0", "update": "used += 1; assert used <= 6"}
    train_until(tmp_path, lines, 6)
    with pytest.raises(AssertionError, match=r"restored: used\. .* untracked="):
        train(tmp_path, lines)
    assert train(tmp_path, lines | {"result": "used"}, untracked=["used"]).endswith(" 6]")


def mutate(objects: list, rng: random.Random, count: int) -> None:
    """Create, move, share and edit objects. An object holds only later ones, so that containers form no cycle."""
    makers = [list, dict, deque, SimpleNamespace, set, lambda: np.zeros(rng.choice((2, 300))), lambda: random.Random(1)]
    for _ in range(count):
        objects.append(rng.choice(makers)())
        owner = objects[index := rng.randrange(min(len(objects) - 1, rng.choice((3, 99))))]
        value = rng.choice([rng.random(), None, objects[-1], *objects[index + 1 :][:4]])
        match vars(owner) if isinstance(owner, SimpleNamespace) else owner:
            case dict() as items:
                items.pop(rng.choice("abcdefgh"), None)
                items[rng.choice("abcd")] = value
            case list() | deque():
                owner.insert(rng.choice((0, 99)), value)
            case set():
                owner ^= {rng.randrange(4)}
            case np.ndarray():
                owner[rng.randrange(len(owner))] += 1
            case _:
                owner.random()


def structure(value, seen: dict):
    """Return an object graph's values, and which of its objects are the same."""
    if value is None or isinstance(value, float):
        return value
    if id(value) in seen:
        return "same", seen[id(value)]
    seen[id(value)] = len(seen)
    if isinstance(value, dict | SimpleNamespace):
        items = value.items() if isinstance(value, dict) else sorted(vars(value).items())
        return type(value), [(key, structure(item, seen)) for key, item in items]
    if isinstance(value, list | deque):
        return type(value), [structure(item, seen) for item in value]
    return value.getstate() if isinstance(value, random.Random) else sorted(value) if type(value) is set else [*value]


def test_records_rebuild_an_object_graph_as_deepcopy_does_and_undoing_resets_it():
    for seed in range(200):
        objects, rng = [[], {}, SimpleNamespace()], random.Random(seed)
        roots = dict(zip("abc", objects, strict=True))
        mutate(objects, rng, 20)
        initial, snapshot = copy.deepcopy(roots), Snapshot(roots, Scope())
        mutate(objects, rng, 20)
        changed, committed = copy.deepcopy(roots), Snapshot(roots, Scope())
        mutate(objects, rng, 5)  # the next step has begun
        writer, restarted = RecordWriter(snapshot, {}, ClockReadings(), committed, {}), copy.deepcopy(initial)
        records, fresh = [*map(writer.write, snapshot.changes(committed))], Snapshot(restarted, Scope())
        for _ in range(2):  # before and after an epoch's opening code
            reader = RecordReader(fresh, {})
            assert all(map(reader.apply, records)), seed
            assert structure(restarted, {}) == structure(changed, {}), seed
        assert all(change.undo() for change in snapshot.changes())
        assert structure(roots, {}) == structure(initial, {}), seed


def test_a_stream_whose_stage_counts_epochs_resumes_in_a_later_one(tmp_path):
    lines = {
        "setup": "import simulators\nclass Stream(torch.utils.data.IterableDataset):\n    def __iter__(self):\n"
        "        return iter(dataset.x * self.stages[0].move())\n"
        "stream = Stream(); stream.stages = [simulators.Logged(simulators.Walk(), FOLDER / 'log')]\n"
        "loader = DataLoader(stream, 2)"
    }
    train_until(tmp_path / "resumed", lines, 6)
    assert train(tmp_path / "resumed", lines) == train(tmp_path / "undisturbed", lines)


def test_a_timer_may_fire_more_often_than_its_handler_can_be_watched(tmp_path, request):
    request.addfinalizer(lambda: signal.signal(signal.SIGALRM, signal.SIG_DFL))
    lines = {
        "setup": "signal.signal(signal.SIGALRM, lambda *_: None)",
        "update": "if step in (5, 8):\n    signal.setitimer(signal.ITIMER_REAL, *[1e-4 * (step == 5)] * 2)",
        "result": "run.step",
    }
    assert train(tmp_path, lines).endswith(" 12]")
