"""Buffers that the forward pass of a custom `Trainer` writes."""

import pytest
import torch
from tiny_runs import tiny_config, tiny_trainer, trained

from outlast.errors import UserError
from outlast.trainer import Trainer


class WithRunningMean(Trainer):
    def build_model(self):
        model = super().build_model()
        model.register_buffer("running_mean", torch.zeros(()))
        return model

    def loss(self, batch):
        self.model.running_mean += batch.float().mean()
        return super().loss(batch)


def test_the_warm_up_leaves_buffers_unchanged(tmp_path):
    trainer = tiny_trainer(tiny_config(tmp_path), WithRunningMean)
    trainer._outlast_engine.workload.warm_up(1)
    assert trainer.model.running_mean == 0


def test_synchronous_groups_reject_different_writes_to_a_buffer(tmp_path):
    trainer = tiny_trainer(tiny_config(tmp_path, fault_tolerance={"enable": True, "group_size": 2}), WithRunningMean)
    trainer._outlast_engine.workload.warm_up(1)
    for unit in range(trainer.units):
        trainer.run_unit(unit)
    with pytest.raises(UserError, match=r"different values to the buffer model\.running_mean"):
        trainer.commit(trainer.settle())


def test_a_single_group_writes_them_in_sequence(tmp_path):
    trainer = trained(tiny_config(tmp_path), WithRunningMean)
    sync, steps = trainer._outlast_engine.sync, trainer.config.training.steps
    samples = (sync.samples(step + 1, unit)[1] for step in range(steps) for unit in range(trainer.units))
    assert trainer.model.running_mean == sum(trainer.batch(each).float().mean() for each in samples)


@pytest.mark.parametrize("initial", [None, torch.zeros(0)])
def test_the_warm_up_keeps_a_cache_that_the_forward_pass_builds(tmp_path, initial):
    class WithCache(Trainer):
        def build_model(self):
            model = super().build_model()
            model.register_buffer("cache", initial, persistent=False)
            return model

        def loss(self, batch):
            self.model.cache = torch.arange(3.0)
            return super().loss(batch)

    trainer = tiny_trainer(tiny_config(tmp_path, fault_tolerance={"enable": True, "group_size": 2}), WithCache)
    trainer._outlast_engine.workload.warm_up(1)
    assert trainer.model.cache.tolist() == [0, 1, 2]
