"""A stand-in acts as its list does, and notices every use but an append."""

import copy
import heapq
import json
import operator
import random
from collections import deque
from collections.abc import Iterable
from contextlib import contextmanager
from itertools import product

import numpy as np
import pytest
import torch

from outlast.programs.effects.lists import is_plain_list, standing_in
from outlast.programs.effects.obstacles import Obstacle, interruptible
from outlast.programs.effects.watch import watch_objects
from outlast.programs.state.tracking.objects import Scope

APPENDS = {
    "append": lambda items: items.append(torch.ones(1)),
    "extend": lambda items: items.extend(torch.zeros(2, 1)),
    "+=": lambda items: items.__iadd__([torch.ones(1)]),
}
READS = {
    "len": len,
    "truth": bool,
    "last": lambda items: items[-1],
    "copy": list,
    "sum": sum,
    "numpy": np.array,
    "text": str,
    "deep copy": copy.deepcopy,
    "copy method": lambda items: [*items.copy()],
    "pop": lambda items: items.pop(),
    "insert": lambda items: items.insert(0, torch.ones(1)),
    "assign": lambda items: items.__setitem__(0, torch.zeros(1)),
    "reverse": lambda items: items.reverse(),
    "!=": lambda items: operator.ne(items, []),
}
LIST_READS = {
    "json": lambda items: json.dumps(items, default=float),
    "cat": torch.cat,
    "keyword": lambda items: torch.stack(tensors=items),
    "+": lambda items: operator.add([1], items),
}


@contextmanager
def with_stand_in(owner, has_items):
    watch = watch_objects({"owner": owner}, Scope())
    lists = [*filter(is_plain_list, watch.entries)]
    with standing_in(watch, lists, watch.references_to([entry.value for entry in lists]), has_items) as stand_ins:
        yield next(iter(stand_ins.values()))


@pytest.mark.parametrize("kind", [list, deque, lambda items: deque(items, maxlen=3)])
@pytest.mark.parametrize("seed", range(20))
def test_a_stand_in_with_items_gives_the_results_of_its_list(kind, seed):
    uses = APPENDS | READS | (LIST_READS if kind is list else {})
    names = random.Random(seed).choices([*APPENDS, *APPENDS, *uses], k=3)
    names = [name for name in names if kind in (list, deque) or name != "insert"]  # a full deque rejects that
    plain = kind(torch.arange(4.0).view(4, 1))
    original = kind(plain)
    owner = {"items": original, "alias": original}
    with with_stand_in(owner, has_items=True) as stand_in:
        for i, name in enumerate(names):
            found, expected = uses[name](owner["alias" if i % 2 else "items"]), uses[name](plain)
            assert name in ("+=", "text") or str(found) == str(expected)
    assert owner["items"] is owner["alias"] is original and str(original) == str(plain)
    assert stand_in.was_read == any(name not in APPENDS for name in names)


@pytest.mark.parametrize("read", [*READS, *LIST_READS])
def test_a_read_interrupts_a_batch_that_lacks_the_items(read):
    owner = {"losses": [torch.ones(1)]}
    with pytest.raises(Obstacle, match="reads owner"), with_stand_in(owner, has_items=False), interruptible():
        owner["losses"].append(torch.zeros(1))
        (READS | LIST_READS)[read](owner["losses"])
    assert type(owner["losses"]) is list and len(owner["losses"]) == 1


@pytest.mark.parametrize("kind", [list, deque])
def test_every_method_whose_result_depends_on_the_items_is_a_read(kind):
    def outcome(items, name, args):
        """Return the result of a call in a form that can be compared."""
        try:
            result = getattr(items, name)(*args)
        except (TypeError, ValueError, IndexError) as e:
            result = type(e)
        is_iterable = isinstance(result, Iterable) and not isinstance(result, str) and result is not items
        return [*result] if is_iterable and not isinstance(result, type) else result is items or repr(result)

    methods = {name for name, member in vars(kind).items() if callable(member)} - {"__init__", "__getattribute__"}
    reads = set()
    for name, args in product(sorted(methods), [(), (0,), (1,), (2,), (0, 1), (kind([1]),)]):
        if outcome(kind([1]), name, args) != outcome(kind([2, 3] if name != "__lt__" else [0]), name, args):
            reads.add(name)
            owner = {"items": kind([1])}
            with with_stand_in(owner, has_items=True) as stand_in:
                outcome(owner["items"], name, args)
            assert stand_in.was_read, name
    assert {"__ne__", "__lt__", "__le__", "__rmul__", "__len__"} <= reads


def test_a_native_function_cant_take_a_stand_in_without_items_for_an_empty_list():
    owner = {"best": [3]}
    with pytest.raises(TypeError), with_stand_in(owner, has_items=False), interruptible():
        heapq.heappush(owner["best"], 1)


def test_a_stand_in_that_outlives_its_batch_acts_as_its_list():
    owner = {"losses": [1]}
    with with_stand_in(owner, has_items=False) as stand_in, interruptible():
        owner["losses"].append(2)
    assert stand_in.appended() == [2]
    stand_in.append(3)
    assert [*stand_in] == owner["losses"] == [1, 3]
