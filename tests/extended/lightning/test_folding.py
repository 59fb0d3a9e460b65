"""`survive(trainer).fit` accumulates during backward unless a hook could notice, and that changes no bit."""

from functools import partial
from pathlib import Path
from typing import Any

import lightning as L
import lightning_devices
import pytest
from cases import in_full
from folding_probe import freed
from lightning_programs import fit

from outlast.lightning import survive
from tests.system.lightning.test_folding import FALLBACK, OFF, ON, Probed, assert_identical

pytestmark = pytest.mark.filterwarnings("ignore")


@pytest.mark.parametrize("name", ["Model", *in_full("Clamps", "LateCounter")])
def test_folding_changes_no_bit_on_several_devices(name: str, tmp_path: Path, capfd: Any) -> None:
    assert_identical(*(lightning_devices.fit(name, 3, tmp_path / str(i), wrap) for i, wrap in enumerate((ON, OFF))))
    assert FALLBACK not in capfd.readouterr().out


@pytest.mark.parametrize(
    ("width", "wrap", "is_freed"),
    [(1250, survive, True), *in_full((200, survive, False), (200, ON, True), (1250, OFF, False))],
)
def test_only_large_models_free_gradients_by_default(width: int, wrap: Any, is_freed: bool, tmp_path: Path) -> None:
    fit(partial(Probed, width), tmp_path, 3, partial(wrap, sequential=False), max_steps=2)
    assert {*freed} == {is_freed}


def test_a_hook_between_batches_sees_their_gradients(tmp_path: Path) -> None:
    class Reading(L.Callback):
        def on_train_batch_end(self, trainer: Any, pl_module: Any, *args: Any, **kwargs: Any) -> None:
            assert pl_module.wide.middle.weight.grad is not None

    fit(Probed, tmp_path, 3, ON, [Reading()])
    assert freed[-3:] == [False, False, True]
