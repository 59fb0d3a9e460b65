"""A host buffer is reused, but never while anything can still read it."""

import contextlib
import mmap
from collections.abc import Callable
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from outlast.core.checkpoint.host_buffer import HostBuffer, temporary_like


def address(memory: memoryview) -> int:
    return np.frombuffer(memory, np.uint8).ctypes.data


@pytest.mark.parametrize(
    "derive",
    [
        lambda memory: memory[8:],
        lambda memory: np.frombuffer(memory, np.uint8)[8:][8:],
        lambda memory: torch.frombuffer(memory, dtype=torch.uint8, offset=8).view(torch.int32)[1:],
    ],
    ids=["memoryview", "array", "tensor"],
)
def test_a_loan_lasts_as_long_as_any_view(derive: Callable[[memoryview], object]) -> None:
    buffer = HostBuffer(torch.device("cpu"))
    memory = buffer.borrow(64)
    first, view = address(memory), derive(memory)
    del memory
    assert address(buffer.borrow(64)) != first
    del view
    assert address(buffer.borrow(32)) == first


@pytest.mark.parametrize("error", [0, 2])
def test_a_gpus_buffer_is_pinned_until_it_is_freed(monkeypatch: pytest.MonkeyPatch, error: int) -> None:
    """If the driver rejects it, the memory is used as it is."""
    pinned = dict[int, int]()

    def register(start: int, size: int, flags: int) -> int:
        pinned.update({} if error else {start: size})
        return error

    driver = SimpleNamespace(cudaHostRegister=register, cudaHostUnregister=pinned.pop)
    monkeypatch.setattr(torch.cuda, "cudart", lambda: driver)
    monkeypatch.setattr(torch.cuda, "device", contextlib.nullcontext)
    buffer = HostBuffer(torch.device("cuda", 1))
    for size in (100, 10_000):
        start = address(buffer.borrow(size))
        assert start % mmap.PAGESIZE == 0 and pinned == ({} if error else {start: size})
    del buffer
    assert not pinned


def test_a_temporary_tensor_has_pages_of_its_own() -> None:
    like = torch.empty(1024, 2048).t()
    t = temporary_like(like)
    assert (t.shape, t.stride(), t.dtype) == (like.shape, like.stride(), like.dtype)
    assert t.data_ptr() % mmap.PAGESIZE == 0
    assert torch.equal(t.copy_(like.fill_(2)), like)
