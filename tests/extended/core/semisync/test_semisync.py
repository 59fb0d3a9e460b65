"""Algebraic identities of the semi-synchronous methods, checked with several groups in one process."""

from pathlib import Path
from typing import Any

import pytest
import torch
from in_process_groups import InProcessGroups
from scripted import ConstantStepTrainer, OddTrainer, QuadraticTrainer, RandomWeightsTrainer
from tiny_runs import events_of, tiny_config, trained
from torch import Tensor

from outlast.core.checkpoint import state_dict
from outlast.core.events import from_ranges
from outlast.core.semisync import average
from outlast.errors import DataError
from outlast.trainer.commands.sample import RunModel
from tests.unit.core.semisync.test_semisync import (
    AVERAGING,
    assert_outer_states_equal,
    commits,
    outer,
    run,
    semi_config,
)
from tests.unit.core.semisync.test_semisync import _one_thread as _one_thread

CONSTANT = {"warmup_steps": 0, "decay_type": "constant"}


# --- Identities ------------------------------------------------------------------------------------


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
        fragment = cluster.trainers[0]._outlast_engine.sync.outer.fragments[number % 2]
        for name, now in outer(cluster).items():
            latest_weights = [t.latest_weights[name] for t in cluster.trainers if isinstance(t, RandomWeightsTrainer)]
            expected = torch.stack(latest_weights).mean(0) if name in fragment else before[name]
            assert torch.equal(now, expected), name
            assert name not in fragment or all(
                torch.equal(t._outlast_engine.sync.outer.inner_weights[name], now) for t in cluster.trainers
            )


def test_nesterov_by_hand(tmp_path: Path) -> None:
    """The groups move by -1 and -3, so the mean pseudo-gradient is 2: b = 2, 3, 3.5; steps of (2 + b/2) / 2."""
    groups = InProcessGroups(semi_config(tmp_path, outer_optimizer={"lr": 0.5, "momentum": 0.5}), ConstantStepTrainer)
    for expected, momentum in ((-1.5, 2), (-3.25, 3), (-5.125, 3.5)):
        groups.round()
        for trainer in groups.trainers:
            assert all(
                (t == expected).all()
                for t in [
                    *trainer._outlast_engine.sync.outer.weights.values(),
                    *trainer._outlast_engine.sync.outer.inner_weights.values(),
                ]
            )
            assert all(
                (t == momentum).all()
                for t in (
                    method_state["momentum"]
                    for method_state in trainer._outlast_engine.sync.outer.method_state.values()
                )
            )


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
        assert torch.equal(groups.trainers[1]._outlast_engine.sync.outer.weights[name], p), name
    assert [e["loss"] for e in commits(groups)] == [e["loss"] for e in events_of(plain.config, "commit")]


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
        torch.testing.assert_close(
            groups.trainers[1]._outlast_engine.sync.outer.weights[name], p.detach(), rtol=1e-5, atol=1e-6
        )
    for actual, reference in zip(commits(groups), events_of(plain.config, "commit"), strict=True):
        assert actual["loss"] == pytest.approx(reference["loss"], rel=1e-5), "the mean over tokens"


def test_diloco_is_streaming_with_one_fragment_and_no_delay(tmp_path: Path) -> None:
    """Both also match the paper's algorithm, implemented here in plain PyTorch."""
    settings: dict[str, Any] = {"sync_steps": 3, "training": {"steps": 6, "max_norm": 0.0}, "lr_scheduler": CONSTANT}
    settings["outer_optimizer"] = {"lr": 0.7}
    unfragmented = run(tmp_path / "unfragmented", **settings)
    named = ("tok_embeddings layers norm output",)
    streaming = run(tmp_path / "streaming", module_fqns_per_model_fragment=named, **settings)
    assert streaming.trainers[0]._outlast_engine.digests == unfragmented.trainers[0]._outlast_engine.digests

    trainer = trained(tiny_config(tmp_path / "plain", training={"steps": 1}))  # for its model, data and loss
    params = dict(trainer.model.named_parameters())
    start = InProcessGroups(semi_config(tmp_path / "start", **settings)).trainers[0]
    theta = {name: t.clone() for name, t in start._outlast_engine.sync.outer.weights.items()}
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
    for name, t in unfragmented.trainers[0]._outlast_engine.sync.outer.weights.items():
        torch.testing.assert_close(t, theta[name], rtol=1e-3, atol=2e-5)


# --- Codecs ----------------------------------------------------------------------------------------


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
            torch.testing.assert_close(t.float(), torch.stack(latest_weights).mean(0), rtol=rounding, atol=rounding)
            assert all(
                torch.equal(trainer._outlast_engine.sync.outer.inner_weights[name], t.to(start[name].dtype))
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


def test_any_number_of_groups_resumes_from_a_checkpoint(tmp_path: Path) -> None:
    """Outer weights and momentum are restored bitwise, inner weights are reset, and each sample is used once."""
    settings: dict[str, Any] = {"sync_steps": 4, "num_fragments": 2, "fragment_sync_delay": 1}
    settings |= {"fragment_update_alpha": 0.5, "training": {"steps": 8}, "checkpoint": {"interval": 2}}
    settings["checkpoint"]["allow_change"] = ("fault_tolerance.sync_seconds",)
    two = InProcessGroups(semi_config(tmp_path, 2, sync_seconds=1e-9, **settings))  # each group takes half of its steps
    for _ in range(4):
        two.round()
    original = two.trainers[0]
    assert original.step == 4 and original._outlast_engine.sync.work.returned
    assert any(
        not torch.equal(original._outlast_engine.sync.outer.inner_weights[name], t)
        for name, t in original._outlast_engine.sync.outer.weights.items()
    )

    four = InProcessGroups(semi_config(tmp_path, 4, **settings))
    for trainer in four.trainers:
        assert (trainer.step, trainer._outlast_engine.sync.round, trainer._outlast_engine.sync.work.state_dict()) == (
            4,
            4,
            original._outlast_engine.sync.work.state_dict(),
        )
        assert trainer._outlast_engine.digest() == original._outlast_engine.digest()
        assert all(
            torch.equal(trainer._outlast_engine.sync.outer.inner_weights[name], t)
            for name, t in original._outlast_engine.sync.outer.weights.items()
        )
    four.train()
    assert_outer_states_equal(four)
    units = [unit for e in commits(four) for unit in from_ranges(e["work"])]
    assert sorted(units) == [*range(8 * 4)]

    run = RunModel(tmp_path)
    assert run.step == 8
    for name, p in run.model.named_parameters():
        assert torch.equal(p, four.trainers[0]._outlast_engine.sync.outer.weights[name])


# --- Memory ----------------------------------------------------------------------------------------


def test_a_counter_does_not_coarsen_the_quantization_of_running_statistics(tmp_path: Path) -> None:
    settings: dict[str, Any] = {"base": OddTrainer, "sync_steps": 8, "training": {"steps": 8}}
    exact, quantized = (outer(run(tmp_path / codec, codec=codec, **settings)) for codec in ("fp32", "int8"))
    assert quantized["norm.num_batches_tracked"] == exact["norm.num_batches_tracked"] == 16
    largest = max(exact["norm.running_mean"].abs().max(), (exact["norm.running_var"] - 1).abs().max())
    for name in ("norm.running_mean", "norm.running_var"):
        assert (quantized[name] - exact[name]).abs().max() <= largest / 100
