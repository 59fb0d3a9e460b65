"""`survive(trainer).fit` accumulates during backward unless a hook could notice, and that changes no bit."""

from contextlib import closing, nullcontext
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from cases import by_check, in_full, in_release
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


@pytest.mark.parametrize("is_replicated", [False, *in_full(True)])
@pytest.mark.parametrize("name", by_check(["LateCounter"], full=PROGRAMS))
def test_folding_changes_no_bit(name: str, is_replicated: bool, tmp_path: Path, capfd: Any) -> None:
    expected = outcome(fit(PROGRAMS[name], tmp_path / "off", 3, OFF))
    with closing(InProcessHeal(-1)) as heal, heal.donating() if is_replicated else nullcontext():
        assert_identical(outcome(fit(PROGRAMS[name], tmp_path / "on", 3, ON)), expected)
    # Groups overlap the all-reduce with backward even if they free nothing, until a hook changes a gradient.
    assert (FALLBACK in capfd.readouterr().out) == (is_replicated and name == "Clamps")


class CustomPrecision(Precision):
    def post_backward(self, tensor: Any, module: Any) -> Any:
        return super().post_backward(tensor, module)


@pytest.mark.parametrize(
    "name", ["on_before_backward", *in_release("backward", "on_after_backward", "optimizer_zero_grad", "")]
)
def test_code_that_could_read_gradients_keeps_them(name: str, tmp_path: Path, capfd: Any) -> None:
    module = type("Custom", (Probed,), {name: lambda *args: getattr(Probed, name)(*args)})
    fit(module, tmp_path, 3, ON, plugins=None if name else CustomPrecision(), max_steps=1)
    assert {*freed} == {False}
    [line] = [line for line in capfd.readouterr().out.splitlines() if "accumulate_in_backward=True is ignored" in line]
    assert f"{name or 'CustomPrecision.post_backward'} is overridden" in line
