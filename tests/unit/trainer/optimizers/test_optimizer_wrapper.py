"""Custom optimizers of `Trainer` subclasses. The generated programs cover PyTorch's and third-party ones."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from in_process_groups import InProcessGroups
from scripted import OddTrainer
from tiny_runs import tiny_config, tiny_trainer, trained
from torch import Tensor, nn
from torch.optim import Optimizer

from outlast.core.checkpoint.state_dict import StoredState, digest, named_state
from outlast.errors import UserError
from outlast.trainer import Trainer

STEPS = 4


class Optimistic(Optimizer):
    """Keeps each gradient without copying it, and has Python state and an alias of the parameter."""

    def __init__(self, params: Any, noise: float = 0.0) -> None:
        super().__init__(params, {"lr": 0.1, "noise": noise, "count": 0, "shape": torch.tanh})

    @torch.no_grad()
    def step(self) -> None:  # pyright: ignore[reportIncompatibleMethodOverride]
        for group in self.param_groups:
            group["count"] += 1
            for p in group["params"]:
                state = self.state[p]
                state.setdefault("norms", []).append(float(p.grad.norm()))
                direction = (2 * p.grad - state.get("last", 0)) / max(state["norms"]) / group["count"]
                direction += group["noise"] * torch.randn_like(p)
                state.setdefault("weights", p.data).sub_(group["lr"] * group["shape"](direction))
                state["last"] = p.grad


def subclass(build: Callable[[list[nn.Parameter]], Optimizer], stop_after: int = 0) -> type[Trainer]:
    class Subclass(OddTrainer):
        def build_model(self) -> nn.Module:
            model = super().build_model()
            model.norm = nn.Identity()  # BatchNorm's statistics depend on the order of microbatches
            return model

        def build_optimizer(self) -> Optimizer:
            return build(self.params)

        def more(self) -> bool:
            return super().more() and not 0 < stop_after <= self.step

    return Subclass


def train(run_dir: Path, cls: type[Trainer]) -> Trainer:
    return trained(tiny_config(run_dir, training={"steps": STEPS}), cls)


def test_an_optimizer_may_keep_gradients(tmp_path: Path) -> None:
    trainer = tiny_trainer(tiny_config(tmp_path, training={"steps": STEPS}), subclass(Optimistic))
    params = [nn.Parameter(p.detach().clone()) for p in trainer.params]
    plain = Optimistic(params)

    def step_plain(*_: object) -> None:
        for p, source in zip(params, trainer.params, strict=True):
            assert source.grad is not None
            p.grad = source.grad.clone()
        plain.param_groups[0]["lr"] = trainer.learning_rate(trainer.step + 1)
        plain.step()

    trainer.optimizer.register_step_pre_hook(step_plain)
    trainer.train()
    torch.testing.assert_close(trainer.params, params, rtol=0, atol=0)


def test_python_state_aliases_and_noise_survive_a_resume_and_another_microbatch_order(tmp_path: Path) -> None:
    def build(params: list[nn.Parameter]) -> Optimizer:
        return Optimistic(params, noise=0.1)

    class Reversed(subclass(build)):
        def begin_step(self) -> list[int]:
            return [*reversed(super().begin_step())]

    assert train(tmp_path / "resumed", subclass(build, stop_after=2)).step == 2
    assert (
        train(tmp_path / "resumed", Reversed)._outlast_engine.digest()
        == train(tmp_path / "straight", subclass(build))._outlast_engine.digest()
    )


def test_the_digest_covers_python_state(tmp_path: Path) -> None:
    trainer = train(tmp_path, subclass(Optimistic))
    digests = [trainer._outlast_engine.digest()]
    trainer.optimizer.param_groups[0]["count"] += 1
    digests.append(trainer._outlast_engine.digest())
    trainer.optimizer.state[trainer.params[0]]["norms"][0] += 1
    assert len({*digests, trainer._outlast_engine.digest()}) == 3


def test_the_digest_of_an_optimizer_without_python_state_is_that_of_its_tensors(tmp_path: Path) -> None:
    """Stored runs have logged digests of this form."""
    trainer = train(tmp_path, subclass(torch.optim.NAdam))
    trainer.optimizer.param_groups[0]["weight_decay"] = 0.5  # as a subclass may schedule it
    assert trainer._outlast_engine.digest() == digest(named_state(trainer.model, trainer.optimizer))


def test_a_checkpoint_with_only_the_optimizers_tensors_loads(tmp_path: Path) -> None:
    """Earlier releases wrote such checkpoints."""
    old = train(tmp_path / "old", subclass(torch.optim.Adafactor))
    new = tiny_trainer(tiny_config(tmp_path / "new"), subclass(torch.optim.Adafactor))
    new._outlast_engine.state.load(StoredState.in_memory("old", named_state(old.model, old.optimizer), {}))
    torch.testing.assert_close(new.optimizer.state_dict()["state"], old.optimizer.state_dict()["state"], rtol=0, atol=0)


def test_an_option_that_training_did_not_change_follows_the_resuming_code(tmp_path: Path) -> None:
    train(tmp_path, subclass(Optimistic, stop_after=2))
    (group,) = train(tmp_path, subclass(lambda params: Optimistic(params, noise=0.5))).optimizer.param_groups
    assert (group["noise"], group["count"]) == (0.5, STEPS)


def test_an_optimizer_that_does_not_load_its_state_is_rejected(tmp_path: Path) -> None:
    class Forgetful(torch.optim.NAdam):
        def load_state_dict(self, state_dict: Any) -> None:
            super().load_state_dict({**state_dict, "state": {}})

    train(tmp_path, subclass(Forgetful, stop_after=2))
    with pytest.raises(UserError, match=r"after Forgetful.load_state_dict\(\), .* Forgetful.state.0 "):
        train(tmp_path, subclass(Forgetful))


def test_an_optimizer_that_needs_a_closure_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(UserError, match=r"LBFGS.step\(\) needs a closure"):
        train(tmp_path, subclass(torch.optim.LBFGS))


@pytest.mark.parametrize("is_declared", [False, True])
def test_unfreezing_needs_a_parameter_that_was_built_trainable(tmp_path: Path, is_declared: bool) -> None:
    class Unfreezing(OddTrainer):
        def build_model(self) -> nn.Module:
            model = super().build_model()
            model.get_parameter("frozen.weight").requires_grad_(is_declared)
            return model

        def loss(self, batch: Tensor) -> tuple[Tensor, int]:
            self.model.get_parameter("frozen.weight").requires_grad_(self.step >= 2)
            return super().loss(batch)

    trainer = tiny_trainer(tiny_config(tmp_path, training={"steps": STEPS}), Unfreezing)
    if is_declared:
        trainer.train()
        assert trainer.state()["optimizer.frozen.weight.step"] == STEPS - 2
    else:
        with pytest.raises(UserError, match=r"frozen.weight has a gradient, but wasn't a trainable parameter"):
            trainer.train()
        assert trainer.step == 2


def test_a_semi_synchronous_group_without_optimizer_state_heals(tmp_path: Path) -> None:
    settings = {"enable": True, "group_size": 2, "semi_sync_method": "diloco", "sync_steps": 1}
    groups = InProcessGroups(tiny_config(tmp_path, fault_tolerance=settings), subclass(torch.optim.NAdam))
    groups.round(absent=[1])
    groups.heal(1, 0)
    donor, healed = groups.trainers
    assert "optimizer.embed.weight.mu_product" in healed.state()
    torch.testing.assert_close(healed.state(), donor.state(), rtol=0, atol=0)
