"""Records bring any change to a program's objects into another process, whatever its size, and run no stored code."""

import array
import collections
import copy
import dataclasses
import functools
import json
import os
import random
import subprocess
import threading
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pandas as pd
import pytest
import torch

from outlast.programs.state.tracking import views
from outlast.programs.state.tracking.objects import Scope
from outlast.programs.state.tracking.ownership import ClockReadings
from outlast.programs.state.tracking.records import Record, RecordReader, RecordWriter
from outlast.programs.state.tracking.snapshot import COMPLETE, Snapshot

Transition = collections.namedtuple("Transition", "state action next_state")
LONG = 3000


@dataclasses.dataclass
class Row:
    score: Any
    parent: Any = None


def complete_snapshot(program: SimpleNamespace) -> Snapshot:
    snapshot = Snapshot({"program": program}, Scope(), COMPLETE)
    snapshot.compare_completely()
    return snapshot


def records_of(snapshot: Snapshot) -> list[Record]:
    snapshot.compare_completely()
    return RecordWriter(snapshot, {}, ClockReadings(), None, {}).write_all(snapshot.changes())


def restarted(program: SimpleNamespace, train: Callable[[SimpleNamespace], object]) -> SimpleNamespace:
    """Train a program, and return a copy of its start that has got the changes, through three restarts."""
    initial = copy.deepcopy(program)
    snapshot = complete_snapshot(program)
    train(program)
    for _ in range(3):
        records = records_of(snapshot)
        assert [(record.name, record.problem) for record in records if record.problem] == []
        program = copy.deepcopy(initial)
        snapshot = complete_snapshot(program)
        assert all(map(RecordReader(snapshot, {}).apply, records))
    return program


def structure(value: Any, seen: dict[int, int]) -> Any:
    """Return an object graph's types and values, and which of its mutable objects are the same."""
    if isinstance(value, tuple):
        return type(value), [structure(item, seen) for item in value]
    if value is None or isinstance(value, int | float | str | np.generic):
        return type(value), repr(value)
    if id(value) in seen:
        return "same", seen[id(value)]
    seen[id(value)] = len(seen)
    if isinstance(value, np.ndarray | torch.Tensor):
        return type(value), value.dtype, value.shape, value.tolist()
    if isinstance(value, set):
        return sorted(map(repr, value))
    if isinstance(value, list | collections.deque):
        return type(value), getattr(value, "maxlen", None), [structure(item, seen) for item in value]
    items = value.items() if isinstance(value, dict) else vars(value).items()
    return type(value), [(key, structure(item, seen)) for key, item in items]


def transitions() -> Any:
    states = [np.full(1 + i % 3, i, np.float32) for i in range(LONG + 1)]
    return collections.deque((Transition(states[i], np.int64(i), states[i + 1]) for i in range(LONG)), maxlen=LONG)


def tree() -> Any:
    rows = [Row(0.0)]
    rows += [Row([i] * (i % 5), rows[0]) for i in range(LONG)]
    rows[0].parent = rows
    return rows


LONG_VALUES: dict[str, Callable[[], Any]] = {
    "numbers": lambda: [random.choice([1, -0.0, float("nan"), True, None, "a", np.float32(2)]) for _ in range(LONG)],
    "huge integers": lambda: [2**i for i in range(LONG)],
    "a history": lambda: [{"step": i, "loss": i / 3} | ({} if i % 9 else {"note": f"é{i}"}) for i in range(LONG)],
    "repeated rows": lambda: [{"n": i} for i in range(LONG // 2)] * 2,
    "transitions": transitions,
    "tensors": lambda: [(torch.ones(i % 2 + 1), torch.tensor(i, dtype=torch.bfloat16), ()) for i in range(LONG)],
    "a table of values": lambda: {(i, i % 7): {0: 0.5, 1: [i]} for i in range(LONG)},
    "a set": lambda: {(i, str(i)) for i in range(LONG)},
    "objects with cycles": tree,
}


@pytest.mark.parametrize("name", LONG_VALUES)
def test_a_long_collection_comes_back_with_its_types_and_identities(name: str) -> None:
    def train(program: SimpleNamespace) -> None:
        value = LONG_VALUES[name]()
        items = [*(value.values() if isinstance(value, dict) else value)]
        vars(program).update(before=items[5], value=value, after=items[7])

    result = restarted(program := SimpleNamespace(), train)
    assert structure(result, {}) == structure(program, {})


@pytest.mark.parametrize("name", ["a history", "transitions", "tensors", "a table of values", "a set"])
def test_a_long_collection_is_stored_in_a_few_arrays(name: str) -> None:
    snapshot = complete_snapshot(program := SimpleNamespace())
    program.value = LONG_VALUES[name]()
    (record,) = records_of(snapshot)
    assert 0 < len(record.tensors) < 20 and record.text.count('"new"') < 5


def test_views_in_a_long_list_stay_views() -> None:
    def train(program: SimpleNamespace) -> None:
        program.views = [*program.table, *(np.zeros(2) for _ in range(LONG))]
        program.part = program.views[-1][1:]

    result = restarted(SimpleNamespace(table=np.zeros((20, 2))), train)
    result.table += 1
    result.part += 2
    assert result.views[3].tolist() == [1, 1] and result.views[-1].tolist() == [0, 2]


EDITS: dict[str, tuple[Callable[[], Any], Callable[[Any], object]]] = {
    "a nested list": (lambda: [{"ids": [i]} for i in range(LONG)], lambda rows: rows[1]["ids"].append(1)),
    "an array": (lambda: [np.zeros(2) for _ in range(LONG)], lambda rows: rows[1].fill(1)),
    "a tensor": (lambda: {i: torch.zeros(2) for i in range(LONG)}, lambda rows: rows[1].data.fill_(1)),
    "an object": (lambda: [Row([]) for _ in range(LONG)], lambda rows: rows[1].score.append(1)),
    "a sampled item": (lambda: [[[] for _ in range(20)] for _ in range(LONG)], lambda rows: rows[0][1].append(1)),
    "short lists": (lambda: [[[] for _ in range(150)] for _ in range(150)], lambda rows: rows[9][1].append(1)),
}


@pytest.mark.parametrize("name", EDITS)
def test_an_edit_of_one_item_among_many_is_found(name: str) -> None:
    make, edit = EDITS[name]
    snapshot = complete_snapshot(program := SimpleNamespace(rows=make()))
    held = [copy.copy(program.rows[1]), program.rows[2]]
    assert held and records_of(snapshot) == []
    result = restarted(program, lambda program: edit(program.rows))
    assert structure(result, {}) == structure(program, {})


def test_nested_data_hides_no_other_value() -> None:
    dialogues = [[{"ids": [d, t]} for t in range(60)] for d in range(2000)]
    program = SimpleNamespace(dialogues=dialogues, ema=Row(Row({"bias": torch.zeros(2)})))
    snapshot = complete_snapshot(program)
    program.ema.score.score["bias"] += 1
    assert [record.name for record in records_of(snapshot)] == ["program.ema.score.score['bias']"]
    assert len(snapshot.entries) < 5000


def test_a_long_history_is_stored_without_its_credentials() -> None:
    snapshot = complete_snapshot(program := SimpleNamespace())
    program.rows = [{"step": i, "api_key": None if i < 2000 else "x9Qz7Lw2Vb5Nk8Rt"} for i in range(LONG)]
    assert "x9Qz7Lw2Vb5Nk8Rt" not in records_of(snapshot)[0].text


def frame() -> pd.DataFrame:
    times = pd.date_range("2020-03-28", periods=400, tz="Europe/Paris", name="day")
    columns = {
        "loss": np.linspace(0, 1, 400, dtype=np.float32),
        "name": ["a", None] * 200,
        "count": pd.array([1, None] * 200, "Int64"),
        "split": pd.Categorical(["train", "test"] * 200, ["train", "test", "unused"], ordered=True),
        "any": [[1], "a"] * 200,
        "at": times,
        "local": times.tz_localize(None),
        "month": times.tz_localize(None).to_period("M"),
        "took": times - times[0],
    }
    return pd.DataFrame(columns, times)


TABLES: dict[str, Callable[[], Any]] = {
    "many dtypes": frame,
    "two levels": lambda: frame().groupby(["split", "name"], observed=False)[["loss"]].agg(["min", "max"]),
    "no rows": lambda: pd.DataFrame(columns=pd.Index(["a", "a"])),
    "a row": lambda: frame().iloc[1],
}


@pytest.mark.parametrize("name", TABLES)
def test_a_new_table_comes_back_with_its_dtypes(name: str) -> None:
    result = restarted(SimpleNamespace(), lambda program: setattr(program, "table", TABLES[name]()))
    assert_equal: Any = pd.testing.assert_series_equal if name == "a row" else pd.testing.assert_frame_equal
    assert_equal(result.table, TABLES[name](), check_exact=True, check_index_type=True)


def test_tables_and_byte_arrays_are_updated_in_place() -> None:
    def train(program: SimpleNamespace) -> None:
        program.log.loc[len(program.log)] = [1, "first"]
        program.scores.iloc[4001, 0] = 1.0
        program.seen += b"new"
        program.counts[0].append(3)
        program.later = [array.array("d", [0.5]), bytearray(b"a" * 300)]

    log = pd.DataFrame(columns=pd.Index(["step", "note"]))
    scores = pd.DataFrame({"score": np.zeros(50_000)})
    program = SimpleNamespace(log=log, alias=[log], scores=scores, seen=bytearray(), counts=[array.array("i")])
    result = restarted(program, train)
    pd.testing.assert_frame_equal(result.log, log)
    pd.testing.assert_frame_equal(result.scores, scores)
    assert result.alias[0] is result.log
    assert (result.seen, result.counts, result.later) == (program.seen, program.counts, program.later)


@pytest.mark.parametrize(
    "value",
    [
        np.array([[{"a": 1}, None], [[1, 2], (3,)]], object),
        np.array([(1, [0.5, 2], "a")] * 300, [("id", "i2"), ("box", "f4", 2), ("name", "O")]),
        np.ma.masked_less(np.arange(3), 1),
        np.array(["2020-01-01", "NaT"], "M8[s]"),
    ],
    ids=["objects", "fields", "mask", "dates"],
)
def test_any_array_comes_back(value: np.ndarray) -> None:
    result = restarted(SimpleNamespace(), lambda program: setattr(program, "value", value)).value
    assert (type(result), result.dtype, repr(result.tolist())) == (type(value), value.dtype, repr(value.tolist()))


def test_a_new_object_keeps_its_numpy_dtypes() -> None:
    dtypes = [np.float32, np.bool_, np.dtype("f8"), np.dtype(">i2"), np.dtype("U3"), np.dtype("M8[s]")]
    result = restarted(SimpleNamespace(), lambda program: setattr(program, "row", Row(dtypes)))
    assert repr(result.row.score) == repr(dtypes)


class Guarded:
    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.count = 0

    def __getstate__(self) -> int:
        return self.count

    def __setstate__(self, count: int) -> None:
        self.__init__()
        self.count = count


def test_an_object_with_a_lock_is_stored_by_its_own_methods() -> None:
    def train(program: SimpleNamespace) -> None:
        program.guarded = Guarded()
        program.guarded.count = 3

    result = restarted(SimpleNamespace(), train).guarded
    assert result.count == 3 and not result.lock.locked()


def test_the_work_for_such_objects_grows_only_with_their_number(monkeypatch: pytest.MonkeyPatch) -> None:
    program = SimpleNamespace(known=[np.zeros(2) for _ in range(50)])
    snapshot = complete_snapshot(program)
    program.new = list[Any](Guarded() for _ in range(50))
    for number, each in enumerate(program.new):
        each.count = np.full(2, number)

    examined = list[Any]()
    allocation_of = views._allocation
    monkeypatch.setattr(views, "_allocation", lambda value: examined.append(value) or allocation_of(value))
    assert not any(record.problem for record in records_of(snapshot))
    assert len(examined) < 500


def make_counter() -> tuple[Callable[[int], int], Callable[[], int]]:
    total = 0

    def add(times: int) -> int:
        nonlocal total
        total += 1
        return add(times - 1) if times > 1 else read()

    def read() -> int:
        return total

    return add, read


def test_new_closures_still_share_their_cells() -> None:
    def train(program: SimpleNamespace) -> None:
        program.add, program.read = make_counter()
        program.add(2)

    result = restarted(SimpleNamespace(), train)
    assert (result.add(3), result.read()) == (5, 5)


def test_an_object_that_repeated_code_has_made_is_updated_but_an_item_of_the_data_is_not() -> None:
    program = SimpleNamespace(rows=[Row(i) for i in range(LONG)])
    resumed = copy.deepcopy(program)
    snapshot = complete_snapshot(program)
    program.meter, program.row = Row(7), Row(8)
    reader = RecordReader(complete_snapshot(resumed), {})
    resumed.meter = held_by_hook = Row(1)
    resumed.row = resumed.rows[1]
    assert all(map(reader.apply, records_of(snapshot)))
    assert resumed.meter is held_by_hook and (held_by_hook, resumed.row, resumed.rows[1]) == (Row(7), Row(8), Row(1))


def test_a_method_that_cannot_be_stored_leaves_its_object_and_its_arguments_restorable() -> None:
    def start_epoch(program: SimpleNamespace) -> None:
        shared = [0]
        program.row = Row(0, functools.partial(os.getpid, shared))
        program.shared = shared

    snapshot = complete_snapshot(program := SimpleNamespace())
    reader = RecordReader(complete_snapshot(resumed := SimpleNamespace()), {})
    start_epoch(program)
    start_epoch(resumed)
    program.row.score = program.shared[0] = 5
    records = records_of(snapshot)
    assert [record.name for record in records if record.problem] == ["program.row"] and all(map(reader.apply, records))
    assert (resumed.row.score, resumed.row.parent.func, resumed.shared) == (5, os.getpid, [5])


def forged_values(module: str, name: str, command: str) -> list[Any]:
    """Return each form in which a record can name a class or a function."""
    path = f"{module}:{name}"
    members = ["tuple", [name, name, None, None, ["dict", []]]]
    return [
        ["object", path, True, {}, {"args": command}],
        ["state", path, command],
        ["subclass", path, ["list", [command]], ["dict", []]],
        ["class name", path],
        ["function name", module, name],
        ["function name", "torch.optim.optimizer", f"torch.{module}.{name}"],
        ["function", [module, name, ""], {}, {}, members],
        ["class", module, name, [command]],
        ["derived", module, name, [command, ["dict", []]]],
        ["defaultdict", path, []],
        [path, [command]],
        ["columns", ["list"], [["objects", path, 0, 1, ["args"], [["each", [command]]]]]],
        ["columns", ["list"], [["sequences", path, None, ["numpy", "|u1", [1], False, "AQ=="], [["each", [command]]]]]],
    ]


@pytest.mark.parametrize(
    ("module", "name"), [("os", "system"), ("os", "popen"), (subprocess.__name__, "Popen"), ("subprocess", "run")]
)
def test_a_record_that_names_a_way_to_run_commands_is_rejected(tmp_path: Path, module: str, name: str) -> None:
    snapshot = complete_snapshot(program := SimpleNamespace(callback=None))

    def apply(value: Any) -> bool:
        text = json.dumps([["tuple", ["program", "callback"]], "set", value])
        return RecordReader(snapshot, {}).apply(Record("program.callback", text))

    assert [value for value in forged_values(module, name, f"touch {tmp_path}/ran") if apply(value)] == []
    assert program.callback is None and not (tmp_path / "ran").exists()
    assert apply(["function name", "torch.nn.functional", "relu"]) and program.callback is torch.nn.functional.relu


def test_a_tensor_without_data_is_named_and_hides_no_other_value(monkeypatch: pytest.MonkeyPatch) -> None:
    """PyTorch raises when the storage of an output that a CUDA graph has overwritten is used."""
    early, late = torch.ones(3), torch.ones(300)
    snapshot = complete_snapshot(program := SimpleNamespace(early=early))
    storage_of = torch.Tensor.untyped_storage

    def untyped_storage(tensor: torch.Tensor) -> Any:
        if tensor.data_ptr() in (early.data_ptr(), late.data_ptr()):
            raise RuntimeError("this output has been overwritten")
        return storage_of(tensor)

    monkeypatch.setattr(torch.Tensor, "untyped_storage", untyped_storage)
    vars(program).update(late=[late], shapes=torch.ones(2, device="meta"), total=torch.ones(2))
    problems = {record.name: record.problem for record in records_of(snapshot)}
    assert problems.pop("program.total") == "" and "raises RuntimeError" in problems["program.late"]
    assert problems.keys() == {"program.early", "program.late", "program.shapes"} and all(problems.values())


def test_an_error_in_reading_a_value_names_it() -> None:
    class Unprintable:
        def __str__(self) -> str:
            raise OSError

    with pytest.raises(OSError, match=r"outlast was reading program\.table"):
        complete_snapshot(SimpleNamespace(table=pd.DataFrame({"a": [Unprintable()]})))
