"""A batch sees what was changed earlier in its step, wherever that is kept and however it is read."""

import operator
from collections.abc import Callable
from itertools import product
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import lightning as L
import pytest
from cases import by_check
from lightning_programs import Plain, fit

from outlast.lightning import survive
from tests.system.lightning.test_parity import assert_same, plain

pytestmark = pytest.mark.filterwarnings("ignore")
variables = SimpleNamespace()

OWNERS: dict[str, Callable[[Any], Any]] = {
    "global": lambda module: variables,
    "module": lambda module: module,
    "layer": lambda module: module.head,
    "callback": lambda module: module.trainer.callbacks[0],
    "alias": lambda module: variables.alias,
}
USES: dict[str, tuple[Callable[[Any], Any], Callable[[Any], Any]]] = {
    "number": (lambda owner: setattr(owner, "number", 1), lambda owner: owner.number),
    "vars": (lambda owner: setattr(owner, "number", 1), lambda owner: vars(owner)["number"]),
    "new attribute": (lambda owner: setattr(owner, "new", 1), lambda owner: hasattr(owner, "new")),
    "item": (lambda owner: operator.setitem(owner.table, "a", 1), lambda owner: owner.table["a"]),
    "object": (lambda owner: setattr(owner, "number", object()), lambda owner: owner.number != 0),
    "!=": (lambda owner: owner.empty.append(1), lambda owner: owner.empty != []),
    ">": (lambda owner: owner.filled.append(1), lambda owner: owner.filled > [0]),
    "list in a tuple": (lambda owner: owner.pair[0].append(1), lambda owner: len(owner.pair[0])),
}
"""A change, and a read that shows it."""
ASSIGNMENTS = ("number", "vars", "new attribute", "item")


def train(directory: Path, wrap: Any, owner: str, use: str, changer: str, is_read: bool = True) -> tuple[Any, int]:
    """Return the weights and the number of forward passes, with one change before the second batch of a late step."""
    change, read = USES[use]
    find_owner = OWNERS[owner]
    calls = iter(range(1000))

    class Changer(L.Callback):
        def on_train_batch_end(self, trainer: Any, module: Any, outputs: Any, batch: Any, index: int) -> None:
            if changer == "hook" and (trainer.current_epoch, index) == (2, 0):
                change(find_owner(module))

    class Reader(Plain):
        def setup(self, stage: str) -> None:
            vars(variables).clear()
            variables.alias = self.trainer.callbacks[0].member = SimpleNamespace()
            vars(find_owner(self)).update(number=0, table={"a": 0}, empty=[], filled=[0], pair=([], []))

        def training_step(self, batch: Any, batch_idx: int) -> Any:
            self.log("calls", next_call(), reduce_fx="max")
            if changer == "batch" and (self.current_epoch, batch_idx) == (2, 0):
                change(find_owner(self))
            return super().training_step(batch, batch_idx) * (1 + (is_read and read(find_owner(self))))

    next_call = calls.__next__  # which outlast doesn't look into
    trainer = fit(Reader, directory, 3, wrap, [Changer()], max_epochs=3, limit_val_batches=0)
    return trainer.lightning_module.state_dict(), next_call()


def share_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("outlast.lightning.session._is_replicated", lambda *_: True)


SAMPLE = [("global", "item", "batch"), ("module", "!=", "batch"), ("callback", "number", "hook")]
ALL = [*product(OWNERS, USES, ["batch", "hook"])]


@pytest.mark.parametrize(("owner", "use", "changer"), by_check(SAMPLE, release=[*SAMPLE, *ALL[1::7]], full=ALL))
def test_a_batch_sees_an_earlier_change_or_is_rejected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Any, owner: str, use: str, changer: str
) -> None:
    expected, _ = train(tmp_path, plain, owner, use, changer)
    alone, _ = train(tmp_path / "alone", survive, owner, use, changer)
    assert_same(alone, expected, rtol=1e-4)
    share_steps(monkeypatch)
    try:
        assert_same(train(tmp_path / "shared", survive, owner, use, changer)[0], alone)
    except SystemExit:
        assert "Make the batches independent" in capsys.readouterr().err
        assert not (use in ASSIGNMENTS and (changer == "batch" or owner in ("module", "layer"))), "expected sequential"


def test_a_run_that_cannot_check_a_change_names_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys) -> None:
    share_steps(monkeypatch)
    monkeypatch.setattr("outlast.frameworks.interface.IntegrationRun.is_deterministic", False)
    train(tmp_path, survive, "global", "number", "hook")
    assert "variables.number changes between the batches of a step, and only" in "".join(capsys.readouterr())


@pytest.mark.parametrize("use", by_check(["item"], release=["item", "number", "!="]))
def test_a_callbacks_change_that_no_batch_reads_costs_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, use: str
) -> None:
    share_steps(monkeypatch)
    expected = train(tmp_path / "unchanged", survive, "callback", use, "nothing", is_read=False)
    assert_same(train(tmp_path / "changed", survive, "callback", use, "hook", is_read=False), expected)
