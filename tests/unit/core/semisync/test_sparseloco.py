"""SparseLoCo with several groups in one process, compared with the paper's algorithm in plain PyTorch."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from in_process_groups import InProcessGroups, ThreadExchange, ThreadWorld
from plain_sparseloco import compress
from scripted import ConstantStepTrainer
from tiny_runs import events_of, tiny_config
from torch import Tensor, nn

from outlast.core.semisync import average
from outlast.core.semisync.startup_lines import startup_lines
from outlast.core.semisync.update_replay import UpdateReplay, unpack_update
from outlast.errors import ConfigError
from outlast.trainer.config import Config, trajectory_fields


def sparse_config(run_dir: Path, groups: int = 2, lr: float | None = None, steps: int = 6, **settings: Any) -> Config:
    ft = {"enable": True, "group_size": groups, "semi_sync_method": "sparseloco", "sync_steps": 1, **settings}
    training = {"steps": steps, "global_batch_size": 2 * groups}
    return tiny_config(
        run_dir, fault_tolerance=ft, outer_optimizer={"lr": lr}, training=training, checkpoint={"enable": False}
    )


def drift(shape: torch.Size, group: int, step: int) -> Tensor:
    """Return what a group subtracts from a weight in an inner step: a shared direction, plus its own noise."""
    shared, own = (torch.Generator().manual_seed(seed) for seed in (0, 1 + 100 * group + step))
    return torch.randn(shape, generator=shared) + torch.randn(shape, generator=own)


class DriftingTrainer(ConstantStepTrainer):
    """Has two matrices of two chunks each, and each is followed by a vector that moves a thousand times less."""

    def build_model(self) -> nn.Module:
        model = nn.Module()
        model.blocks = nn.ModuleList(nn.ParameterList([torch.zeros(64, n), torch.zeros(n)]) for n in (128, 128))
        return model

    def stride(self, p: Tensor) -> Tensor:
        scale = 1.0 if p.dim() > 1 else 1e-3
        return drift(p.shape, self.config.fault_tolerance.replica_id, self._outlast_engine.sync.round) * scale


@pytest.mark.parametrize(("groups", "absent_in"), [(2, None), (8, None), (3, 2)])
def test_it_follows_the_algorithm_of_the_paper(tmp_path: Path, groups: int, absent_in: int | None) -> None:
    """A group that misses a round and heals starts with an empty error buffer. The others keep theirs."""
    lr, decay = 0.7, 0.5
    cluster = InProcessGroups(sparse_config(tmp_path, groups, lr, error_decay=decay), DriftingTrainer)
    theta, errors = torch.zeros(64, 128), torch.zeros(groups, 64, 128)
    for number in range(5):
        present = range(number == absent_in, groups)
        cluster.round(absent=range(present.start))
        if number == absent_in:
            cluster.heal(0, 1)
            errors[0] = 0
        total, senders = torch.zeros_like(theta), torch.zeros_like(theta)
        for group in present:
            errors[group] = decay * errors[group] + drift(theta.shape, group, number)
            sent = compress(errors[group])
            errors[group] = errors[group] - sent if number else 0  # the first round is the warm-up
            total += sent
            senders += sent != 0
        theta -= lr * total / senders.clamp(min=1)
        assert len({trainer._outlast_engine.digest() for trainer in cluster.trainers}) == 1
        for weights in (
            cluster.trainers[0]._outlast_engine.sync.outer.weights,
            cluster.trainers[-1].model.state_dict(),
        ):
            torch.testing.assert_close(weights["blocks.1.0"], theta, rtol=1e-4, atol=1e-4)


@pytest.mark.parametrize("fragments", [1, 2])
def test_vectors_next_to_matrices_are_sent_in_full(tmp_path: Path, fragments: int) -> None:
    config = sparse_config(tmp_path, lr=1.0, steps=2, sync_steps=2, num_fragments=fragments)
    cluster = InProcessGroups(config, DriftingTrainer)
    cluster.train()
    numbers = range(2) if fragments == 2 else (0, 0)
    expected = sum(drift(torch.Size([128]), group, number) for group in range(2) for number in numbers) * -0.5e-3
    torch.testing.assert_close(
        cluster.trainers[0]._outlast_engine.sync.outer.weights["blocks.1.1"], expected, rtol=0, atol=4e-5
    )
    assert events_of(config, "commit")[0]["sent_bytes"] == (4 * 105 + 4 * 66) // fragments


def test_eight_groups_gather_the_encodings_and_replay_them_bitwise(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With int8 alone, they would reduce-scatter and replay in float32."""
    monkeypatch.setattr(average, "CHUNK_NUMEL", 64)
    sync = InProcessGroups(sparse_config(tmp_path, 1), DriftingTrainer).trainers[0]._outlast_engine.sync
    update = sync.local_update()
    sync.exchanger.records = True

    def exchange_round(exchange: ThreadExchange) -> Any:
        flat, size = drift(update.flat.shape, exchange.rank, 0), update.size._replace(tokens=exchange.rank)
        return sync.exchanger.average(replace(update, flat=flat, size=size), exchange), exchange.sent_bytes

    mean, sent_bytes = ThreadWorld(8).run(exchange_round)[0]
    tensors, metadata = UpdateReplay(sync._engine, sync).pack_update(mean, gathers=False)
    assert sent_bytes == sum(t.nbytes for t in tensors.values()) == 7 * (4 * 105 + 4 * 66)
    assert torch.equal(unpack_update(sync.outer, 0, tensors, metadata, is_gathered=False)[0], mean.flat)


def test_its_settings_are_only_in_the_fingerprints_of_its_runs(tmp_path: Path) -> None:
    sparse, diloco = (trajectory_fields(sparse_config(tmp_path, semi_sync_method=m)) for m in ("sparseloco", "diloco"))
    assert sparse.keys() - diloco.keys() == {"fault_tolerance.density", "fault_tolerance.error_decay"}


@pytest.mark.parametrize(
    ("fault_tolerance", "outer_optimizer", "message"),
    [
        ({"density": 2.0}, {}, "density = 2.0: expected a fraction"),
        ({"error_decay": 1.5}, {}, "error_decay = 1.5: expected 0 to 1"),
        ({"semi_sync_method": "diloco", "density": 0.1}, {}, 'density = 0.1 needs .* = "sparseloco"'),
        ({}, {"lr": 1.0, "momentum": 0.5}, "has no outer momentum"),
    ],
)
def test_settings_that_cannot_apply_are_rejected(
    tmp_path: Path, fault_tolerance: dict[str, Any], outer_optimizer: dict[str, Any], message: str
) -> None:
    settings = {"enable": True, "semi_sync_method": "sparseloco", **fault_tolerance}
    with pytest.raises(ConfigError, match=message):
        tiny_config(tmp_path, fault_tolerance=settings, outer_optimizer=outer_optimizer)


def test_a_short_run_gets_a_warning(tmp_path: Path) -> None:
    config = sparse_config(tmp_path, 1)
    outer = InProcessGroups(config, DriftingTrainer).trainers[0]._outlast_engine.sync.outer
    *_, setting, warning = startup_lines(outer, config.fault_tolerance)
    assert setting.endswith("from round 2; 0.041 bytes per parameter") and "only 6 rounds" in warning
