"""Algebraic identities of the semi-synchronous methods, checked with several groups in one process."""

from pathlib import Path
from typing import Any

import pytest
import torch
from cases import by_check, in_release
from in_process_groups import InProcessGroups
from scripted import ConstantStepTrainer
from tiny_runs import events_of, tiny_config
from torch import Tensor
from torch.multiprocessing.reductions import StorageWeakRef
from torch.utils._python_dispatch import TorchDispatchMode

from outlast.core.gradients.exchange.interface import LocalExchange
from outlast.core.gradients.numerics.codec import CODECS
from outlast.core.semisync import average, diloco
from outlast.core.semisync.diloco import DiLoCo
from outlast.core.semisync.update_replay import UpdateReplay, unpack_update
from outlast.errors import UserError
from outlast.trainer import Trainer
from outlast.trainer.config import Config

AVERAGING = {"lr": 1.0, "momentum": 0.0, "nesterov": False}
"""An outer optimizer that reduces to plain averaging."""


def semi_config(run_dir: Path, groups: int = 2, **overrides: Any) -> Config:
    """Return a tiny semi-synchronous config: one inner step per round, with 4 microbatches of 2 sequences in total.

    Args:
        run_dir: The run directory.
        groups: The number of replica groups.
        overrides: Keys of `fault_tolerance`, or other sections as dictionaries.
    """
    sections = {name: keys for name, keys in overrides.items() if isinstance(keys, dict)}
    ft = {name: value for name, value in overrides.items() if name not in sections}
    ft = {"enable": True, "group_size": groups, "semi_sync_method": "diloco", "sync_steps": 1, **ft}
    return tiny_config(run_dir, fault_tolerance=ft, **{"checkpoint": {"enable": False}, **sections})


def run(run_dir: Path, groups: int = 2, base: type[Trainer] = Trainer, **overrides: Any) -> InProcessGroups:
    """Train several groups to the end, and assert that their outer states are equal. See `semi_config`."""
    out = InProcessGroups(semi_config(run_dir, groups, **overrides), base)
    out.train()
    assert_outer_states_equal(out)
    return out


def assert_outer_states_equal(groups: InProcessGroups) -> None:
    """Assert that all groups have the same outer weights and outer optimizer state."""
    assert len({trainer._outlast_engine.digest() for trainer in groups.trainers}) == 1


def outer(groups: InProcessGroups) -> dict[str, Tensor]:
    """Return a copy of the outer weights."""
    return {name: t.clone() for name, t in groups.trainers[0]._outlast_engine.sync.outer.weights.items()}


def commits(groups: InProcessGroups) -> list[dict[str, Any]]:
    """Return group 0's commit events."""
    return [e for e in events_of(groups.trainers[0].config, "commit") if e["group"] == 0]


@pytest.fixture(autouse=True)
def _one_thread() -> None:
    torch.set_num_threads(1)


# --- Identities ------------------------------------------------------------------------------------


def test_outer_steps_follow_their_formula_in_double_precision(tmp_path: Path) -> None:
    """Compare with plain averaging and with torch's SGD."""
    generator = torch.Generator().manual_seed(0)

    def random(*shape: int) -> Tensor:
        return torch.randn(shape, generator=generator, dtype=torch.float64)

    theta, groups, weights = random(1000), random(3, 1000), torch.tensor([1.0, 9.0, 4.0], dtype=torch.float64)
    mean = (weights[:, None] * groups).sum(0) / weights.sum()
    gradient = (weights[:, None] * (theta - groups)).sum(0) / weights.sum()
    moved = theta.clone()
    method = DiLoCo(semi_config(tmp_path, outer_optimizer=AVERAGING))
    method.move(moved, gradient, {"momentum": torch.zeros_like(theta)})
    torch.testing.assert_close(moved, mean, rtol=1e-12, atol=1e-12)

    for nesterov in (True, False):
        outer = {"lr": 0.6, "momentum": 0.8, "nesterov": nesterov}
        method, state = DiLoCo(semi_config(tmp_path, outer_optimizer=outer)), {"momentum": torch.zeros_like(theta)}
        moved, reference = theta.clone(), theta.clone().requires_grad_()
        optimizer = torch.optim.SGD([reference], **outer)
        for _ in range(5):
            reference.grad = random(1000)
            method.move(moved, reference.grad.clone(), state)
            optimizer.step()
        torch.testing.assert_close(moved, reference.detach(), rtol=1e-12, atol=1e-12)


def test_a_delayed_fragment_is_mixed_into_the_newer_inner_weights(tmp_path: Path) -> None:
    """In round 1, the groups send at -1 and -3, and are at -2 and -6 when the mean of -2 arrives."""
    delayed = {"sync_steps": 2, "fragment_sync_delay": 1, "fragment_update_alpha": 0.25}
    groups = InProcessGroups(semi_config(tmp_path, semi_sync_method="local_sgd", **delayed), ConstantStepTrainer)
    for expected, inner_weights in ((-2, (-2, -3)), (-4.5, (-4.375, -5.625))):
        groups.round()
        for trainer, mixed in zip(groups.trainers, inner_weights, strict=True):
            assert (
                trainer._outlast_engine.sync.outer.weights["last"],
                trainer._outlast_engine.sync.outer.inner_weights["last"],
            ) == (
                expected,
                mixed,
            )


@pytest.mark.parametrize("weights", [[1, 1], [4095, 4095], [2**28 + 1] * 2, [3, 4], [2**29 - 1, 0, 7], [3**25, 1, 5]])
def test_the_mean_is_rounded_as_in_float64(weights: list[int]) -> None:
    generator, shape = torch.Generator().manual_seed(0), (len(weights), 600_000)
    values = torch.randn(shape, generator=generator) * 2.0 ** torch.randint(-40, 1, shape, generator=generator)
    expected = sum(value.double() * weight for value, weight in zip(values, weights, strict=True)) / sum(weights)
    average._mean([CODECS["fp32"].encode(value) for value in values], weights, CODECS["fp32"], out=values[0])
    assert torch.equal(values[0], expected.float())


# --- Codecs ----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("codec", "size"),
    by_check(
        [("int4", 144)],
        release={"int4": 134 + 10, "fp32": 1072, "bf16": 536, "int8": 268 + 10, "e3m0": 134 + 10}.items(),
    ),
)
def test_each_codec_sends_its_documented_size_and_preserves_zeros(tmp_path: Path, codec: str, size: int) -> None:
    """Of the 268 parameters, some never change. They lie between others, and share codec blocks with them."""

    class PartlyFrozen(ConstantStepTrainer):
        def stride(self, p: Tensor) -> Tensor:
            generator = torch.Generator().manual_seed(self.config.fault_tolerance.replica_id)
            return torch.randn(p.shape, generator=generator) * (p.numel() != 64)

    groups = run(tmp_path, 2, PartlyFrozen, codec=codec)
    assert {e["sent_bytes"] for e in commits(groups)} == {size}
    assert not outer(groups)["blocks.1.1"].any() and outer(groups)["blocks.3.0"].any()


def test_a_non_finite_group_gets_zero_weight_and_resets_to_the_outer_weights(tmp_path: Path) -> None:
    """Group 1 overflows in round 2, in a fragment that is sent in round 3."""

    class Overflowing(ConstantStepTrainer):
        def stride(self, p: Tensor) -> Tensor:
            broken = (
                self._outlast_engine.sync.round == 1 and self.config.fault_tolerance.replica_id == 1 and p.numel() == 5
            )
            return super().stride(p) * (torch.inf if broken else 1)

    settings: dict[str, Any] = {"semi_sync_method": "local_sgd", "sync_steps": 2, "num_fragments": 2}
    groups = InProcessGroups(semi_config(tmp_path, **settings), Overflowing)
    for number in range(4):
        groups.round()
        assert_outer_states_equal(groups)
        if number == 2:
            assert all(
                torch.equal(t, groups.trainers[1]._outlast_engine.sync.outer.inner_weights[name])
                for name, t in outer(groups).items()
            )
    assert [[*e["weights"].values()] for e in commits(groups)] == [[4, 4], [8, 8], [8, 0], [8, 4]]
    assert all(t.isfinite().all() for t in outer(groups).values())


def test_rounds_without_inner_steps_are_committed(tmp_path: Path) -> None:
    """The last round has none if its fragment was sent after the final step. With α > 0, the groups still differ."""
    settings: dict[str, Any] = {"num_fragments": 2, "sync_steps": 4, "training": {"steps": 5}}
    groups = run(tmp_path, base=ConstantStepTrainer, fragment_sync_delay=1, fragment_update_alpha=0.5, **settings)
    last = commits(groups)[-1]
    assert set(last["weights"].values()) == {0} and last["step"] == 5


def test_a_delay_keeps_its_inner_steps_unless_alpha_is_zero(tmp_path: Path) -> None:
    def train(name: str, **alpha: Any) -> Any:
        return outer(run(tmp_path / name, base=ConstantStepTrainer, sync_steps=2, fragment_sync_delay=1, **alpha))

    default = train("default")
    torch.testing.assert_close(default, train("mixed", fragment_update_alpha=0.5), rtol=0, atol=0)
    assert any(not t.equal(default[name]) for name, t in train("discarded", fragment_update_alpha=0.0).items())


# --- Buffers and exclusions ------------------------------------------------------------------------


class Masked(ConstantStepTrainer):
    """Has a large constant mask with infinities, and a counter that float32 can't hold."""

    def build_model(self) -> torch.nn.Module:
        model = super().build_model()
        model.register_buffer("mask", torch.full((100, 100), -torch.inf).triu(1))
        model.register_buffer("counter", torch.tensor(2**60 + 1))
        return model

    def stride(self, p: Tensor) -> Tensor:
        if p.numel() == 5 and self._outlast_engine.sync.round == 2:
            self.model.counter += 1
        return super().stride(p)


def test_a_buffer_is_sent_only_when_it_has_changed_and_stays_exact(tmp_path: Path) -> None:
    groups = run(tmp_path, 2, Masked, codec="int4")
    sent = [e["sent_bytes"] for e in commits(groups)]
    assert sent[:2] == sent[3:5] == [144, 144] and 144 < sent[2] < 300
    for trainer in groups.trainers:
        assert trainer.model.counter == 2**60 + 2 and trainer.model.mask.isinf().sum() == 4950


def test_a_missed_round_is_replayed_with_its_buffers(tmp_path: Path) -> None:
    sync = InProcessGroups(semi_config(tmp_path, 1), Masked).trainers[0]._outlast_engine.sync
    sync.outer.inner_weights["counter"] += 7
    mean = sync.exchanger.average(sync.exchanger.prepare(0, tokens=1), LocalExchange())
    replays = UpdateReplay(sync._engine, sync)
    _, values = unpack_update(sync.outer, 0, *replays.pack_update(mean, gathers=False), is_gathered=False)
    assert values == {"counter": 2**60 + 8}
    assert replays.can_replay(replays.replay_metadata()) and not replays.can_replay(sync.metadata())


@pytest.mark.parametrize(("steps", "rounds"), [(3, "every round"), (20, "10 rounds in a row")])
def test_a_run_fails_if_all_updates_are_excluded(tmp_path: Path, steps: int, rounds: str) -> None:
    class Overflowing(ConstantStepTrainer):
        def stride(self, p: Tensor) -> Tensor:
            return super().stride(p) * (torch.inf if p is self.model.last else 1)

    with pytest.raises(UserError, match=f"excluded, in {rounds}.*because its last isn't finite"):
        run(tmp_path, 2, Overflowing, training={"steps": steps})


# --- Memory ----------------------------------------------------------------------------------------


class MemoryTracker(TorchDispatchMode):
    """Tracks the peak memory of the tensors created inside the context."""

    def __init__(self) -> None:
        super().__init__()
        self.peak = 0
        self._storages: dict[int, tuple[StorageWeakRef, int]] = {}

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        before = {t.untyped_storage()._cdata for t in args if isinstance(t, Tensor)}
        out = func(*args, **(kwargs or {}))
        storage = out.untyped_storage() if isinstance(out, Tensor) else None
        if storage is not None and storage._cdata not in before:
            self._storages[storage._cdata] = StorageWeakRef(storage), storage.nbytes()
        self._storages = {key: entry for key, entry in self._storages.items() if not entry[0].expired()}
        self.peak = max(self.peak, sum(size for _, size in self._storages.values()))
        return out


@pytest.mark.parametrize("codec", ["int4", *in_release("fp32")])
def test_an_exchange_takes_the_memory_of_one_fragment(tmp_path: Path, codec: str, monkeypatch: pytest.MonkeyPatch):
    for module in (average, diloco):
        monkeypatch.setattr(module, "CHUNK_NUMEL", 64)  # keeps chunks small relative to the model, as in a large one
    rounds = (
        InProcessGroups(semi_config(tmp_path, 1, sync_steps=2, num_fragments=2, codec=codec))
        .trainers[0]
        ._outlast_engine.sync
    )
    fragment, model = (4 * sum(map(rounds.outer.numel, which)) for which in ((0,), (0, 1)))
    with MemoryTracker() as tracker:
        mean = rounds.exchanger.average(rounds.exchanger.prepare(0, tokens=1), LocalExchange())
        rounds.outer.apply_update(rounds._outer_update(mean))
    assert fragment <= tracker.peak < 1.2 * fragment < 0.9 * model
