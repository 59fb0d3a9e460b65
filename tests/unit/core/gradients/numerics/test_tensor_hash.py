"""Tensors that are copied to the host together keep their own bytes."""

import pytest
import torch
from torch import nn

from outlast.core.gradients.numerics.tensor_hash import _copy_together, host_bytes


@pytest.mark.parametrize("autocast", [False, True])
def test_host_bytes_are_those_of_numpy(autocast: bool) -> None:
    matrix = torch.arange(12.0).view(3, 4)
    floats = [nn.Parameter(matrix), matrix.T, matrix[1, 2], matrix[1:2, 1], matrix[:0], matrix[0].expand(2, 4)]
    mixed = [matrix[:, 0] > 1, *floats[:3], matrix.half(), matrix.long().T, *floats[3:]]
    for tensors in ([], mixed, *([t] for t in mixed)):
        with torch.autocast("cpu", enabled=autocast):
            found = host_bytes(tensors)
            as_on_gpu = dict(_copy_together(dict(enumerate(tensors)))) if tensors else {}
        assert as_on_gpu == dict(enumerate(found))
        assert [*map(bytes, found)] == [t.detach().numpy().tobytes() for t in tensors]


def test_host_bytes_of_contiguous_cpu_tensors_are_not_copied() -> None:
    tensors = [torch.ones(3), torch.ones(3, dtype=torch.bfloat16)]
    assert [torch.frombuffer(data, dtype=torch.uint8).data_ptr() for data in host_bytes(tensors)] == [
        t.data_ptr() for t in tensors
    ]
