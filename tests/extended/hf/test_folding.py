"""`survive(Trainer)` accumulates during backward unless custom code could notice, and that changes no bit."""

from pathlib import Path
from typing import Any

import pytest
import torch
from cases import in_full
from folding_probe import Wide, freed
from hf_programs import Trainer, on
from torch.utils.checkpoint import checkpoint

from tests.system.hf.test_folding import Small, assert_identical, outcome, wide


@pytest.mark.parametrize(
    ("model", "option", "is_freed"),
    [(Wide, None, True), (Small, None, False), (Small, True, True), (Wide, False, False)],
)
def test_only_large_models_free_gradients_by_default(model: Any, option: Any, is_freed: bool, tmp_path: Path) -> None:
    outcome(wide(tmp_path, model), accumulate_in_backward=option)
    assert {*freed} == {is_freed}


def test_a_backward_hook_that_is_added_later_stops_folding_by_default(tmp_path: Path, capfd: Any) -> None:
    def add_hook(model: Any, **_: Any) -> None:
        freed.clear()
        model.last.bias.register_post_accumulate_grad_hook(lambda _: None)

    expected = outcome(wide(tmp_path / "off", Wide), accumulate_in_backward=False)
    assert_identical(outcome(wide(tmp_path, Wide, callbacks=[on("on_step_begin", add_hook, 1)])), expected)
    assert {*freed} == {False} and "warning" not in capfd.readouterr().out


def test_a_loss_that_runs_backward_itself_sees_its_gradients(tmp_path: Path) -> None:
    class Adversarial(Trainer):
        def compute_loss(self, model: Any, inputs: Any, *args: Any, **kwargs: Any) -> Any:
            self.accelerator.backward(model(**inputs)["loss"])
            return model(inputs["x"] + model.middle.weight.grad.mean(), inputs["labels"])["loss"]

    trained = [outcome(wide(tmp_path / str(on), cls=Adversarial), accumulate_in_backward=on) for on in (True, False)]
    assert_identical(*trained)


@pytest.mark.parametrize("check", [True, *in_full("buffers")])
@pytest.mark.parametrize("option", [None, *in_full(True)])
def test_only_a_requested_folding_warns_when_it_falls_back(option: Any, check: Any, tmp_path: Path, capfd: Any) -> None:
    class Shared(Wide):
        def forward(self, x: torch.Tensor, labels: torch.Tensor) -> dict[str, torch.Tensor]:
            x = self.first(x)
            for _ in range(2):
                x = checkpoint(self.middle, x.tanh(), use_reentrant=True)
            return {"loss": (self.last(x).squeeze(-1) - labels).square().mean()}

    expected = outcome(wide(tmp_path / "off", Shared), accumulate_in_backward=False)
    assert_identical(outcome(wide(tmp_path, Shared), accumulate_in_backward=option, check=check), expected)
    assert capfd.readouterr().out.count("warning") == bool(option)
