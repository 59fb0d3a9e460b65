"""A custom loop that changes more than `state_dict()` shows trains as in plain PyTorch, and resumes or is rejected."""

import os
import signal
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from cases import in_release
from torch import Tensor, nn
from torch.nn.utils import prune
from torch.optim.lr_scheduler import CosineAnnealingLR, LinearLR

import outlast
from tests.unit.programs.api.state.test_gradients import inputs, rejection

STEPS, STOP = 5, 3


class Net(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.first, self.act, self.heads = nn.Linear(4, 4), nn.Tanh(), nn.ModuleList(nn.Linear(4, 2) for _ in "ab")
        self.stage, self.center, self.weights, self.config = 0, torch.zeros(4), [1.0], SimpleNamespace(gain=1.0)
        self.generator = torch.Generator().manual_seed(0)

    def forward(self, x: Tensor) -> Tensor:
        return self.heads[self.stage % 2](self.act(self.first(x - self.center))) * self.weights[0] * self.config.gain


class Program:
    """Trains a `Net`. Subclasses override `top` and `tail`, which run before the microbatches and after the update."""

    def __init__(self) -> None:
        torch.manual_seed(0)
        self.model: Any = Net()
        self.optimizer: Any = torch.optim.AdamW(self.model.parameters(), 0.05)
        self.others: list[Any] = []

    def top(self, step: int) -> None:
        self.optimizer.zero_grad()

    def tail(self, step: int) -> None:
        pass

    def loss(self, number: int) -> Tensor:
        return (self.model(inputs(number)) - 1).square().mean()

    def plain(self) -> dict[str, Tensor]:
        for step in range(1, STEPS + 1):
            self.top(step)
            for number in (2 * step - 2, 2 * step - 1):
                (self.loss(number) / 2).backward()
            self.optimizer.step()
            self.tail(step)
        return self.model.state_dict()

    def train(self, run_dir: Path, stop: int = 0, **options: Any) -> dict[str, Tensor]:
        with outlast.run(
            str(run_dir), self.model, self.optimizer, *self.others, steps=STEPS, microbatches=2, **options
        ) as run:
            for step in run:
                self.top(step)
                for unit in step:
                    unit.backward(self.loss(unit.number))
                self.optimizer.step()
                self.tail(step)
                if step == stop:
                    os.kill(os.getpid(), signal.SIGTERM)
        return self.model.state_dict()


class Attributes(Program):
    def tail(self, step: int) -> None:
        model = self.model
        model.stage += 1
        model.center.data += torch.randn(4, generator=model.generator)
        model.weights[0] *= 0.9
        model.config.gain += 0.1


class Lookahead(Program):
    class Optimizer(torch.optim.SGD):
        count = 0

    def __init__(self) -> None:
        super().__init__()
        self.optimizer = self.Optimizer(self.model.parameters(), 0.05)
        self.optimizer.slow = [p.detach().clone() for p in self.model.parameters()]

    def tail(self, step: int) -> None:
        self.optimizer.count += 1
        for slow, p in zip(self.optimizer.slow, self.model.parameters(), strict=True):
            p.data.copy_(slow.lerp_(p.data, 1 / self.optimizer.count))


class Counters(Program):
    def __init__(self) -> None:
        super().__init__()
        self.model.calls = 0
        self.model.register_buffer("seen", torch.zeros(4), persistent=False)

    def loss(self, number: int) -> Tensor:
        self.model.calls += 1
        self.model.seen += inputs(number).mean(0)
        return super().loss(number)

    def tail(self, step: int) -> None:
        self.model.first.bias.data += self.model.seen / self.model.calls
        self.model.seen.zero_()


class ZeroedAtTheTop(Program):
    def top(self, step: int) -> None:
        self.model.stage = int(step)
        self.optimizer.zero_grad(set_to_none=False)
        self.model.first.weight.square().sum().backward()


class FlatGradients(Program):
    def __init__(self) -> None:
        super().__init__()
        params = [*self.model.parameters()]
        flat = nn.Parameter(nn.utils.parameters_to_vector(params).detach())
        nn.utils.vector_to_parameters(flat.data, params)
        flat.grad = torch.zeros_like(flat)
        for p, view in zip(params, flat.grad.split([p.numel() for p in params]), strict=True):
            p.grad = view.view_as(p)
        self.optimizer = torch.optim.SGD([flat], 0.05)

    def top(self, step: int) -> None:
        self.optimizer.zero_grad(set_to_none=False)


class Pruning(Program):
    def tail(self, step: int) -> None:
        if step in (1, 4):
            prune.l1_unstructured(self.model.first, "weight", 0.3, self.model.first.weight.detach())
        if step == 2:
            prune.remove(prune.l1_unstructured(self.model.heads[0], "weight", 0.3), "weight")


class HarmlessChanges(Program):
    def __init__(self) -> None:
        super().__init__()
        self.handle, self.warmup = self.model.first.weight.register_hook(torch.zeros_like), None

    def top(self, step: int) -> None:
        super().top(step)
        if step >= 2:
            self.model.act = nn.ReLU()

    def tail(self, step: int) -> None:
        if self.warmup:
            self.warmup.step()
        if step == 1:
            self.warmup = LinearLR(self.optimizer, 0.5, total_iters=2)
            self.model.register_forward_hook(lambda *_: None)
        if step == 2:
            self.handle.remove()
            self.warmup = None


@pytest.mark.parametrize(
    "program", [Attributes, *in_release(Lookahead, Counters, ZeroedAtTheTop, FlatGradients, Pruning, HarmlessChanges)]
)
def test_a_program_equals_its_plain_version_and_resumes_bitwise(tmp_path: Path, program: type[Program]):
    uninterrupted = program().train(tmp_path / "uninterrupted")
    torch.testing.assert_close(uninterrupted, program().plain())
    with pytest.raises(SystemExit):
        program().train(tmp_path / "resumed", STOP)
    resumed = program().train(tmp_path / "resumed")
    torch.testing.assert_close(resumed, uninterrupted, rtol=0, atol=0)
    assert list(resumed) == list(uninterrupted), "the order of the parameters affects the rounding of a norm"


@pytest.mark.parametrize(
    ("change", "cause"),
    [
        (lambda p: p.model.first.bias.register_hook(torch.neg), "a hook was registered on model.first.bias"),
        *in_release((lambda p: setattr(p.model.act, "forward", torch.relu), "model.act.forward was set to")),
    ],
)
def test_a_structural_change_warns_and_blocks_resume(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], change: Callable[[Program], Any], cause: str
):
    class Changing(Program):
        def tail(self, step: int) -> None:
            if step == 2:
                change(self)

    with pytest.raises(SystemExit):
        Changing().train(tmp_path, 4)
    assert "during the run" in capsys.readouterr().out
    assert cause in rejection(capsys, lambda: Changing().train(tmp_path))


class Growing(Program):
    def tail(self, step: int) -> None:
        if step == 2:
            self.model.heads.append(nn.Linear(1, 1, bias=False))


def test_a_run_that_adds_a_parameter_before_its_first_checkpoint_ends_there(tmp_path: Path, capsys: Any):
    error = rejection(capsys, lambda: Growing().train(tmp_path / "rejected", checkpoint_every=3))
    assert "step 3 is incomplete, because model.heads.2.weight was added" in error
    Growing().train(tmp_path / "allowed", checkpoint_every=3, allow_change=["lost_values"])
    Growing().train(tmp_path / "short")  # no training follows its only checkpoint


def test_a_resume_returns_to_the_checkpoint_before_a_parameter_was_added(tmp_path: Path):
    with pytest.raises(SystemExit):
        Growing().train(tmp_path, STOP, checkpoint_every=1)
    resumed = Growing().train(tmp_path, checkpoint_every=1)
    torch.testing.assert_close(resumed["first.weight"], Growing().plain()["first.weight"])


def test_a_new_scheduler_that_the_tracker_lacks_blocks_resume(tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    class Changing(Program):
        def tail(self, step: int) -> None:
            if step == 2:
                self.others.append(CosineAnnealingLR(self.optimizer, 3))

    with pytest.raises(SystemExit):
        Changing().train(tmp_path, 4, untracked=["*"])
    cause = rejection(capsys, lambda: Changing().train(tmp_path, untracked=["*"]))
    assert "a scheduler CosineAnnealingLR was created" in cause


def test_allow_change_permits_resuming_without_a_structural_change(tmp_path: Path):
    class Changing(Program):
        def tail(self, step: int) -> None:
            if step == 2:
                self.model.first.bias.register_hook(torch.clone)

    with pytest.raises(SystemExit):
        Changing().train(tmp_path, STOP)
    torch.testing.assert_close(Changing().train(tmp_path, allow_change=["structure"]), Changing().plain())


def test_remaining_differences_from_plain_pytorch_cause_warnings(tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    class Average(SimpleNamespace):
        def state_dict(self) -> dict[str, Any]:
            return {}

        def load_state_dict(self, _: Any) -> None:
            pass

    class Careless(Program):
        def __init__(self) -> None:
            super().__init__()
            self.others = [Average(started=False)]

        def top(self, step: int) -> None:
            if step == 2:
                self.optimizer.zero_grad()

        def tail(self, step: int) -> None:
            self.others[0].started |= step == 1

    with pytest.raises(SystemExit):
        Careless().train(tmp_path, STOP)
    assert "zero_grad is called after some optimizer steps but not after all" in capsys.readouterr().out
    (resumed := Careless()).train(tmp_path)
    assert resumed.others[0].started, "what a state_dict() omits is restored too"
