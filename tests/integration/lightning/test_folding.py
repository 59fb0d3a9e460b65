"""`survive(trainer).fit` accumulates during backward unless a hook could notice, and that changes no bit."""

from contextlib import closing, nullcontext
from functools import partial
from pathlib import Path
from typing import Any

import lightning as L
import lightning_devices
import pytest
import torch
from folding_probe import Wide, freed
from lightning.pytorch.plugins import Precision
from lightning_programs import PROGRAMS, Plain, fit, outcome
from parity.healing import InProcessHeal

from outlast.lightning import survive

pytestmark = pytest.mark.filterwarnings("ignore")
ON, OFF = (partial(survive, accumulate_in_backward=option) for option in (True, False))
FALLBACK = "after the backward pass from now on"
assert_identical = partial(torch.testing.assert_close, rtol=0, atol=0)


class Probed(Plain):
    """Makes two sequential steps, and then shared ones."""

    settings: Any = {"max_steps": 4, "limit_train_batches": 6, "limit_val_batches": 0}  # noqa: RUF012

    def __init__(self, width: int = 200) -> None:
        super().__init__()
        self.wide = Wide(width)
        freed.clear()

    def training_step(self, batch: Any, batch_idx: int) -> Any:
        return self.wide(batch[0][:, :3], batch[1][:, 0])["loss"]


@pytest.mark.variations
@pytest.mark.parametrize("is_replicated", [False, True])
@pytest.mark.parametrize("name", [pytest.param(n, marks=[pytest.mark.full] * (n != "LateCounter")) for n in PROGRAMS])
def test_folding_changes_no_bit(name: str, is_replicated: bool, tmp_path: Path, capfd: Any) -> None:
    expected = outcome(fit(PROGRAMS[name], tmp_path / "off", 3, OFF))
    with closing(InProcessHeal(-1)) as heal, heal.donating() if is_replicated else nullcontext():
        assert_identical(outcome(fit(PROGRAMS[name], tmp_path / "on", 3, ON)), expected)
    # Groups overlap the all-reduce with backward even if they free nothing, until a hook changes a gradient.
    assert (FALLBACK in capfd.readouterr().out) == (is_replicated and name == "Clamps")


@pytest.mark.full
@pytest.mark.parametrize("name", ["Model", "Clamps", "LateCounter"])
def test_folding_changes_no_bit_on_several_devices(name: str, tmp_path: Path, capfd: Any) -> None:
    assert_identical(*(lightning_devices.fit(name, 3, tmp_path / str(i), wrap) for i, wrap in enumerate((ON, OFF))))
    assert FALLBACK not in capfd.readouterr().out


@pytest.mark.full
@pytest.mark.parametrize(
    ("width", "wrap", "is_freed"), [(1250, survive, True), (200, survive, False), (200, ON, True), (1250, OFF, False)]
)
def test_only_large_models_free_gradients_by_default(width: int, wrap: Any, is_freed: bool, tmp_path: Path) -> None:
    fit(partial(Probed, width), tmp_path, 3, partial(wrap, sequential=False), max_steps=2)
    assert {*freed} == {is_freed}


@pytest.mark.full
def test_a_hook_between_batches_sees_their_gradients(tmp_path: Path) -> None:
    class Reading(L.Callback):
        def on_train_batch_end(self, trainer: Any, pl_module: Any, *args: Any, **kwargs: Any) -> None:
            assert pl_module.wide.middle.weight.grad is not None

    fit(Probed, tmp_path, 3, ON, [Reading()])
    assert freed[-3:] == [False, False, True]


class CustomPrecision(Precision):
    def post_backward(self, tensor: Any, module: Any) -> Any:
        return super().post_backward(tensor, module)


@pytest.mark.variations
@pytest.mark.parametrize("name", ["on_before_backward", "backward", "on_after_backward", "optimizer_zero_grad", ""])
def test_code_that_could_read_gradients_keeps_them(name: str, tmp_path: Path, capfd: Any) -> None:
    module = type("Custom", (Probed,), {name: lambda *args: getattr(Probed, name)(*args)})
    fit(module, tmp_path, 3, ON, plugins=None if name else CustomPrecision(), max_steps=1)
    assert {*freed} == {False}
    [line] = [line for line in capfd.readouterr().out.splitlines() if "accumulate_in_backward=True is ignored" in line]
    assert f"{name or 'CustomPrecision.post_backward'} is overridden" in line
