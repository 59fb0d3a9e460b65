"""Records bring any change to a program's objects into another process, whatever its size, and run no stored code."""

import collections
import copy
import dataclasses
import random
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch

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
