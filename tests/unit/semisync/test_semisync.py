"""Algebraic identities of the semi-synchronous methods, checked with several groups in one process."""

import os
from pathlib import Path
from typing import Any

import pytest
import torch
from paths import SUPPORT
from runs import Launch, end_all
from scripted import ConstantStepTrainer, Odd, OddTrainer, QuadraticTrainer, RandomWeightsTrainer
from tiny_runs import events_of, tiny_config, trained
from torch import Tensor
from torch.multiprocessing.reductions import StorageWeakRef
from torch.utils._python_dispatch import TorchDispatchMode

from outlast.errors import DataError
from outlast.events import from_ranges
from outlast.gradients.exchange import LocalExchange
from outlast.semisync import average, diloco
from outlast.semisync.diloco import DiLoCo
from outlast.state.checkpoint import state_dict
from outlast.trainer import Trainer
from outlast.trainer.commands.sample import RunModel
from outlast.trainer.config import Config
from outlast.trainer.testing import InProcessGroups

AVERAGING = {"lr": 1.0, "momentum": 0.0, "nesterov": False}
"""An outer optimizer that reduces to plain averaging."""
CONSTANT = {"warmup_steps": 0, "decay_type": "constant"}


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
    assert len({trainer.digest() for trainer in groups.trainers}) == 1


def outer(groups: InProcessGroups) -> dict[str, Tensor]:
    """Return a copy of the outer weights."""
    return {name: t.clone() for name, t in groups.trainers[0].rounds.outer.weights.items()}


def commits(groups: InProcessGroups) -> list[dict[str, Any]]:
    """Return group 0's commit events."""
    return [e for e in events_of(groups.trainers[0].config, "commit") if e["group"] == 0]


@pytest.fixture(autouse=True)
def _one_thread() -> None:
    torch.set_num_threads(1)


# --- Identities ------------------------------------------------------------------------------------


@pytest.mark.full
@pytest.mark.parametrize("method", ["local_sgd", "diloco"])
@pytest.mark.parametrize("groups", [2, 4])  # two groups all-gather; four reduce-scatter
def test_plain_averaging_sets_the_outer_weights_to_the_mean_of_the_groups(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, method: str, groups: int
) -> None:
    """The equality is bitwise, for empty tensors, odd sizes, and tensors longer than a chunk."""
    monkeypatch.setattr(average, "CHUNK_NUMEL", 48)
    settings = {"outer_optimizer": AVERAGING} if method == "diloco" else {}
    config = semi_config(tmp_path, groups, semi_sync_method=method, sync_steps=4, num_fragments=2, **settings)
    cluster = InProcessGroups(config, RandomWeightsTrainer)
    for number in range(4):
        before = outer(cluster)
        cluster.round()
        assert_outer_states_equal(cluster)
        fragment = cluster.trainers[0].rounds.outer.fragments[number % 2]
        for name, now in outer(cluster).items():
            latest_weights = [t.latest_weights[name] for t in cluster.trainers if isinstance(t, RandomWeightsTrainer)]
            expected = torch.stack(latest_weights).mean(0) if name in fragment else before[name]
            assert torch.equal(now, expected), name
            assert name not in fragment or all(
                torch.equal(t.rounds.outer.inner_weights[name], now) for t in cluster.trainers
            )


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


@pytest.mark.full
def test_nesterov_by_hand(tmp_path: Path) -> None:
    """The groups move by -1 and -3, so the mean pseudo-gradient is 2: b = 2, 3, 3.5; steps of (2 + b/2) / 2."""
    groups = InProcessGroups(semi_config(tmp_path, outer_optimizer={"lr": 0.5, "momentum": 0.5}), ConstantStepTrainer)
    for expected, momentum in ((-1.5, 2), (-3.25, 3), (-5.125, 3.5)):
        groups.round()
        for trainer in groups.trainers:
            assert all(
                (t == expected).all()
                for t in [*trainer.rounds.outer.weights.values(), *trainer.rounds.outer.inner_weights.values()]
            )
            assert all(
                (t == momentum).all()
                for t in (method_state["momentum"] for method_state in trainer.rounds.outer.method_state.values())
            )


def test_a_delayed_fragment_is_mixed_into_the_newer_inner_weights(tmp_path: Path) -> None:
    """In round 1, the groups send at -1 and -3, and are at -2 and -6 when the mean of -2 arrives."""
    delayed = {"sync_steps": 2, "fragment_sync_delay": 1, "fragment_update_alpha": 0.25}
    groups = InProcessGroups(semi_config(tmp_path, semi_sync_method="local_sgd", **delayed), ConstantStepTrainer)
    for expected, inner_weights in ((-2, (-2, -3)), (-4.5, (-4.375, -5.625))):
        groups.round()
        for trainer, mixed in zip(groups.trainers, inner_weights, strict=True):
            assert (trainer.rounds.outer.weights["last"], trainer.rounds.outer.inner_weights["last"]) == (
                expected,
                mixed,
            )


@pytest.mark.full
def test_one_step_per_round_equals_data_parallel_training(tmp_path: Path) -> None:
    """The equality is bitwise, because nothing rounds: plain SGD with a power-of-two rate, on low-precision points."""
    settings: dict[str, Any] = {
        "optimizer": {"lr": 0.25},
        "lr_scheduler": CONSTANT,
        "training": {"max_norm": 0.0, "steps": 5},
    }
    groups = run(tmp_path / "groups", 2, QuadraticTrainer, outer_optimizer=AVERAGING, **settings)
    plain = trained(tiny_config(tmp_path / "plain", **settings), QuadraticTrainer)
    for name, p in plain.model.named_parameters():
        assert torch.equal(groups.trainers[1].rounds.outer.weights[name], p), name
    assert [e["loss"] for e in commits(groups)] == [e["loss"] for e in events_of(plain.config, "commit")]


@pytest.mark.full
def test_groups_are_weighted_by_their_token_counts(tmp_path: Path) -> None:
    """Groups with 1 and 9 tokens per step match one process that computes both."""

    class Uneven(QuadraticTrainer):
        odd_tokens = 9

    settings: dict[str, Any] = {"training": {"max_norm": 0.0, "local_batch_size": 1, "global_batch_size": 2}}
    settings["optimizer"] = {"lr": 0.25}
    groups = run(tmp_path / "groups", 2, Uneven, outer_optimizer=AVERAGING, **settings)
    plain = trained(tiny_config(tmp_path / "plain", **settings), Uneven)
    assert {tuple(e["weights"].values()) for e in commits(groups)} == {(1, 9)}
    for name, p in plain.model.named_parameters():
        torch.testing.assert_close(groups.trainers[1].rounds.outer.weights[name], p.detach(), rtol=1e-5, atol=1e-6)
    for actual, reference in zip(commits(groups), events_of(plain.config, "commit"), strict=True):
        assert actual["loss"] == pytest.approx(reference["loss"], rel=1e-5), "the mean over tokens"


@pytest.mark.full
def test_diloco_is_streaming_with_one_fragment_and_no_delay(tmp_path: Path) -> None:
    """Both also match the paper's algorithm, implemented here in plain PyTorch."""
    settings: dict[str, Any] = {"sync_steps": 3, "training": {"steps": 6, "max_norm": 0.0}, "lr_scheduler": CONSTANT}
    settings["outer_optimizer"] = {"lr": 0.7}
    unfragmented = run(tmp_path / "unfragmented", **settings)
    named = ("tok_embeddings layers norm output",)
    streaming = run(tmp_path / "streaming", module_fqns_per_model_fragment=named, **settings)
    assert streaming.trainers[0].digests == unfragmented.trainers[0].digests

    trainer = trained(tiny_config(tmp_path / "plain", training={"steps": 1}))  # for its model, data and loss
    params = dict(trainer.model.named_parameters())
    start = InProcessGroups(semi_config(tmp_path / "start", **settings)).trainers[0]
    theta = {name: t.clone() for name, t in start.rounds.outer.weights.items()}
    momentum = {name: torch.zeros_like(t) for name, t in theta.items()}
    inner = [start.build_optimizer().state_dict() for _ in range(2)]
    for number in range(2):
        deltas: list[dict[str, Tensor]] = []
        for group in range(2):
            with torch.no_grad():
                for name, p in params.items():
                    p.copy_(theta[name])
            optimizer = trainer.build_optimizer()
            optimizer.load_state_dict(inner[group])
            for step in range(3):
                first = (number * 6 + group * 3 + step) * 4
                optimizer.zero_grad()
                loss, tokens = trainer.loss(trainer.batch(range(first, first + 4)))
                (loss / tokens).backward()
                optimizer.step()
            inner[group] = optimizer.state_dict()
            deltas.append({name: theta[name] - p.detach() for name, p in params.items()})
        for name, t in theta.items():
            gradient = (deltas[0][name] + deltas[1][name]) / 2
            momentum[name] = 0.9 * momentum[name] + gradient
            t -= 0.7 * (gradient + 0.9 * momentum[name])
    for name, t in unfragmented.trainers[0].rounds.outer.weights.items():
        torch.testing.assert_close(t, theta[name], rtol=1e-3, atol=2e-5)


# --- Codecs ----------------------------------------------------------------------------------------


@pytest.mark.variations
@pytest.mark.parametrize(
    ("codec", "size"), {"int4": 134 + 10, "fp32": 1072, "bf16": 536, "int8": 268 + 10, "e3m0": 134 + 10}.items()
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


@pytest.mark.full
def test_error_feedback_sends_the_rounding_error_later(tmp_path: Path) -> None:
    """Weights fall by 0 to 1 per round. Without feedback, int4 drops changes below 1/14 of the largest."""

    class Slopes(ConstantStepTrainer):
        def stride(self, p: Tensor) -> Tensor:
            return torch.linspace(0, 1, p.numel()).view(p.shape)

    errors: list[float] = []
    for feedback in (True, False):
        run_dir = tmp_path / str(feedback)
        groups = run(run_dir, semi_sync_method="local_sgd", codec="int4", error_feedback=feedback, base=Slopes)
        errors.append(float((outer(groups)["blocks.0.1"] + 6 * torch.linspace(0, 1, 63)).abs().max()))
    assert errors[0] < 0.08 < 0.4 < errors[1]


def test_a_non_finite_group_gets_zero_weight_and_resets_to_the_outer_weights(tmp_path: Path) -> None:
    """Group 1 overflows in round 2, in a fragment that is sent in round 3."""

    class Overflowing(ConstantStepTrainer):
        def stride(self, p: Tensor) -> Tensor:
            broken = self.rounds.round == 1 and self.config.fault_tolerance.replica_id == 1 and p.numel() == 5
            return super().stride(p) * (torch.inf if broken else 1)

    settings: dict[str, Any] = {"semi_sync_method": "local_sgd", "sync_steps": 2, "num_fragments": 2}
    groups = InProcessGroups(semi_config(tmp_path, **settings), Overflowing)
    for number in range(4):
        groups.round()
        assert_outer_states_equal(groups)
        if number == 2:
            assert all(
                torch.equal(t, groups.trainers[1].rounds.outer.inner_weights[name]) for name, t in outer(groups).items()
            )
    assert [[*e["weights"].values()] for e in commits(groups)] == [[4, 4], [8, 8], [8, 0], [8, 4]]
    assert all(t.isfinite().all() for t in outer(groups).values())


def test_rounds_without_inner_steps_are_committed(tmp_path: Path) -> None:
    """The last round has none if its fragment was sent after the final step. With α > 0, the groups still differ."""
    settings: dict[str, Any] = {"num_fragments": 2, "sync_steps": 4, "training": {"steps": 5}}
    groups = run(tmp_path, base=ConstantStepTrainer, fragment_sync_delay=1, fragment_update_alpha=0.5, **settings)
    last = commits(groups)[-1]
    assert set(last["weights"].values()) == {0} and last["step"] == 5


@pytest.mark.full
def test_an_absent_group_heals_and_rejoins(tmp_path: Path) -> None:
    """The other groups take over its microbatches, and its unsynchronized weights are discarded."""
    settings: dict[str, Any] = {"training": {"steps": 9, "global_batch_size": 12}, "sync_steps": 2}
    groups = InProcessGroups(semi_config(tmp_path, 3, **settings), QuadraticTrainer)
    for absent in (1, 0, 2):
        groups.round([absent])
        groups.heal(absent, (absent + 1) % 3)
        assert_outer_states_equal(groups)
    groups.train()
    assert_outer_states_equal(groups)
    units = {(e["round"], e["work"]) for e in events_of(groups.trainers[0].config, "commit")}
    assert sorted(unit for _, work in units for unit in from_ranges(work)) == [*range(9 * 6)]


# --- Models and checkpoints ------------------------------------------------------------------------


@pytest.mark.full
def test_frozen_tied_bfloat16_and_buffer_tensors(tmp_path: Path) -> None:
    """Each tensor is averaged exactly once, or stays unchanged if it is frozen."""

    class Recording(OddTrainer):
        def update(self, grad: Tensor, norm: float, lr: float) -> None:
            super().update(grad, norm, lr)
            self.latest_weights = {name: t.clone() for name, t in self.model.state_dict().items()}

    settings: dict[str, Any] = {"training": {"steps": 5, "global_batch_size": 12}, "checkpoint": {"interval": 5}}
    groups = InProcessGroups(semi_config(tmp_path, 3, semi_sync_method="local_sgd", **settings), Recording)
    start = {name: t.clone() for name, t in groups.trainers[0].model.state_dict().items()}
    for number in range(1, 6):
        groups.round()
        assert_outer_states_equal(groups)
        now = outer(groups)
        assert now.keys() == start.keys() - {"head.weight", "frozen.weight", "frozen.bias"}
        for name, t in now.items():
            latest_weights = [
                trainer.latest_weights[name].float() for trainer in groups.trainers if isinstance(trainer, Recording)
            ]
            rounding = 2**-8 if start[name].dtype == torch.bfloat16 else 1e-6
            torch.testing.assert_close(t, torch.stack(latest_weights).mean(0), rtol=rounding, atol=rounding)
            assert all(
                torch.equal(trainer.rounds.outer.inner_weights[name], t.to(start[name].dtype))
                for trainer in groups.trainers
            )
        assert now["norm.num_batches_tracked"] == 2 * number
    for trainer in groups.trainers:
        state = trainer.model.state_dict()
        assert all(torch.equal(state[name], start[name]) for name in ("frozen.weight", "frozen.bias"))
        assert not torch.equal(state["blocks.0.weight"], start["blocks.0.weight"])
    saved = state_dict.newest(tmp_path)
    assert saved
    with pytest.raises(DataError, match=r"float32 .*; this model has torch.bfloat16"):
        saved.load_model(groups.trainers[0].model)  # the outer weights are float32


@pytest.mark.full
def test_any_number_of_groups_resumes_from_a_checkpoint(tmp_path: Path) -> None:
    """Outer weights and momentum are restored bitwise, inner weights are reset, and each sample is used once."""
    settings: dict[str, Any] = {"sync_steps": 4, "num_fragments": 2, "fragment_sync_delay": 1}
    settings |= {"fragment_update_alpha": 0.5, "training": {"steps": 8}, "checkpoint": {"interval": 2}}
    settings["checkpoint"]["allow_change"] = ("fault_tolerance.sync_seconds",)
    two = InProcessGroups(semi_config(tmp_path, 2, sync_seconds=1e-9, **settings))  # each group takes half of its steps
    for _ in range(4):
        two.round()
    original = two.trainers[0]
    assert original.step == 4 and original.rounds.work.returned
    assert any(
        not torch.equal(original.rounds.outer.inner_weights[name], t)
        for name, t in original.rounds.outer.weights.items()
    )

    four = InProcessGroups(semi_config(tmp_path, 4, **settings))
    for trainer in four.trainers:
        assert (trainer.step, trainer.rounds.round, trainer.rounds.work.state_dict()) == (
            4,
            4,
            original.rounds.work.state_dict(),
        )
        assert trainer.digest() == original.digest()
        assert all(
            torch.equal(trainer.rounds.outer.inner_weights[name], t)
            for name, t in original.rounds.outer.weights.items()
        )
    four.train()
    assert_outer_states_equal(four)
    units = [unit for e in commits(four) for unit in from_ranges(e["work"])]
    assert sorted(units) == [*range(8 * 4)]

    run = RunModel(tmp_path)
    assert run.step == 8
    for name, p in run.model.named_parameters():
        assert torch.equal(p, four.trainers[0].rounds.outer.weights[name])


def test_a_killed_group_recovers_the_full_state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The model is `Odd`, and the groups are separate processes."""
    monkeypatch.setenv("PYTHONPATH", str(SUPPORT), prepend=os.pathsep)
    (tmp_path / "run.dies").write_text("1 2 before")
    run = Launch(
        tmp_path / "run",
        3,
        job__trainer="dies_at:OddDiesAt",
        training__steps=12,
        fault_tolerance__min_replica_size=3,  # the run can't finish before the killed group is back
        fault_tolerance__semi_sync_method="diloco",
        fault_tolerance__sync_steps=2,
    )
    try:
        assert "Traceback" not in run.end_in_order()
    finally:
        end_all()
    by_round: dict[int, set[str]] = {}
    for e in run.events("commit"):
        by_round.setdefault(e["round"], set()).add(f"{e['outer']} {e['work']} {e['weights']}")
    assert all(len(values) == 1 for values in by_round.values())
    assert 1 in {e["group"] for e in run.events("heal")}
    digests: dict[int, set[str]] = {}
    for e in run.events("digest"):
        digests.setdefault(e["step"], set()).add(e["sha256"])
    assert 12 in digests and all(len(values) == 1 for values in digests.values())
    saved = state_dict.newest(run.run_dir)
    assert saved and saved.step == 12
    with torch.random.fork_rng():
        torch.manual_seed(0)
        start = Odd().state_dict()
    tensors = saved.tensors(model_only=True)
    assert all(torch.equal(tensors[f"model.{name}"], start[name]) for name in ("frozen.weight", "frozen.bias"))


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


@pytest.mark.variations
@pytest.mark.parametrize("codec", ["int4", "fp32"])
def test_an_exchange_takes_the_memory_of_one_fragment(tmp_path: Path, codec: str, monkeypatch: pytest.MonkeyPatch):
    for module in (average, diloco):
        monkeypatch.setattr(module, "CHUNK_NUMEL", 64)  # keeps chunks small relative to the model, as in a large one
    rounds = InProcessGroups(semi_config(tmp_path, 1, sync_steps=2, num_fragments=2, codec=codec)).trainers[0].rounds
    fragment, model = (4 * sum(map(rounds.outer.numel, which)) for which in ((0,), (0, 1)))
    with MemoryTracker() as tracker:
        flat, segments, size = rounds.pseudo_gradient(0)
        rounds._outer_step(0, rounds.exchanger.average(flat, segments, size._replace(tokens=1), LocalExchange()))
    assert fragment <= tracker.peak < 1.2 * fragment < 0.9 * model


@pytest.mark.full
def test_a_counter_does_not_coarsen_the_quantization_of_running_statistics(tmp_path: Path) -> None:
    settings: dict[str, Any] = {"base": OddTrainer, "sync_steps": 8, "training": {"steps": 8}}
    exact, quantized = (outer(run(tmp_path / codec, codec=codec, **settings)) for codec in ("fp32", "int8"))
    assert quantized["norm.num_batches_tracked"] == exact["norm.num_batches_tracked"] == 16
    largest = max(exact["norm.running_mean"].abs().max(), (exact["norm.running_var"] - 1).abs().max())
    for name in ("norm.running_mean", "norm.running_var"):
        assert (quantized[name] - exact[name]).abs().max() <= largest / 100
