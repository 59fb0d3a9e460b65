"""A host buffer is reused, but never while anything can still read it."""

import contextlib
import ctypes
import gc
import mmap
import os
from types import SimpleNamespace

import pytest
import torch

from outlast.core.checkpoint.host_buffer import HostBuffer
from tests.unit.core.checkpoint.test_host_buffer import address


def is_mapped(start: int) -> bool:
    return ctypes.CDLL(None).msync(ctypes.c_void_p(start), ctypes.c_size_t(mmap.PAGESIZE), 1) == 0


def test_a_forked_child_neither_inherits_nor_frees_pinned_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    unpinned, size = list[int](), 1 << 20
    driver = SimpleNamespace(cudaHostRegister=lambda *_: 0, cudaHostUnregister=unpinned.append)
    monkeypatch.setattr(torch.cuda, "cudart", lambda: driver)
    monkeypatch.setattr(torch.cuda, "device", contextlib.nullcontext)
    buffer = HostBuffer(torch.device("cuda", 0))
    start = address(buffer.borrow(size))
    if not (child := os.fork()):
        code = 9
        try:
            checks = [not is_mapped(start)]
            fixed = 0x10 | mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS  # the child's next allocation may get this address
            ctypes.CDLL(None).mmap(ctypes.c_void_p(start), ctypes.c_size_t(size), 3, fixed, -1, ctypes.c_long(0))
            checks.append(address(buffer.borrow(size)) != start)
            del buffer
            gc.collect()
            checks += [is_mapped(start), not unpinned, False]
            code = checks.index(False)
        finally:
            os._exit(code)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 4, "the number of checks that passed"
    assert is_mapped(start)
    del buffer
    assert unpinned == [start] and not is_mapped(start)
