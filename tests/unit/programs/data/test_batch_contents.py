"""The hashes of a batch depend only on its values."""

import pytest
import torch

from outlast.programs.data.batch_contents import hash_batch, hash_on_host, hash_without_rounding


class WholeBatch(torch.Tensor):
    @classmethod
    def __torch_function__(cls, function, types, args=(), kwargs=None):
        raise ValueError(f"{function} would lose this batch's metadata")


@pytest.mark.parametrize("hash_of", [hash_batch, hash_on_host, hash_without_rounding])
def test_no_method_of_a_tensors_subclass_runs(hash_of) -> None:
    values = torch.arange(6.0).view(2, 3)
    assert (
        hash_of({"image": values.as_subclass(WholeBatch)}) == hash_of({"image": values}) != hash_of({"image": -values})
    )


@pytest.mark.parametrize("hash_of", [hash_batch, hash_on_host, hash_without_rounding])
def test_jagged_batches_are_told_apart(hash_of) -> None:
    first, second = (torch.nested.nested_tensor([torch.ones(n), torch.ones(3)], layout=torch.jagged) for n in (1, 2))
    assert hash_of(first) != hash_of(second)
