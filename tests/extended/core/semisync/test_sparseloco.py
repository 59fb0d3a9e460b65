"""SparseLoCo with several groups in one process, compared with the paper's algorithm in plain PyTorch."""

from pathlib import Path

import torch
from in_process_groups import InProcessGroups
from scripted import OddTrainer
from torch import Tensor

from tests.unit.core.semisync.test_sparseloco import sparse_config


def test_batch_norm_statistics_are_averaged_in_full(tmp_path: Path) -> None:
    """Even at the lowest density, and without the outer learning rate."""
    results: list[dict[str, Tensor]] = []
    for method, settings in (("local_sgd", {}), ("sparseloco", {"density": 1e-4, "lr": 0.5})):
        config = sparse_config(tmp_path / method, semi_sync_method=method, sync_steps=6, **settings)
        cluster = InProcessGroups(config, OddTrainer)
        cluster.train()
        results.append(cluster.trainers[0]._outlast_engine.sync.outer.weights)
    exact, sparse = results
    assert sparse["norm.num_batches_tracked"] == exact["norm.num_batches_tracked"] == 6
    for name in ("norm.running_mean", "norm.running_var"):
        torch.testing.assert_close(sparse[name], exact[name], rtol=0, atol=0.01)
