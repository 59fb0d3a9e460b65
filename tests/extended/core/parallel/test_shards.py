"""Tests of the helpers for sharded models, against FSDP2 itself."""

from collections.abc import Iterator

import pytest
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor

from outlast.core.parallel.shards import is_sharded


@pytest.fixture
def mesh() -> Iterator[DeviceMesh]:
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield init_device_mesh("cpu", (1,))
    dist.destroy_process_group()


def test_a_model_counts_as_sharded_while_it_is_gathered(mesh: DeviceMesh) -> None:
    model = torch.nn.Linear(2, 2)
    assert not is_sharded(model)
    fully_shard(model, mesh=mesh, reshard_after_forward=False)
    assert is_sharded(model)

    with torch.no_grad():  # as in an evaluation
        model(torch.ones(2))
    assert not isinstance(model.weight, DTensor)
    assert is_sharded(model)
