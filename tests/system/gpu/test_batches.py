"""Norms and hashes of many tensors take few kernels and one wait, and depend on neither batching nor sharding."""

import math
import struct
from collections.abc import Callable
from pathlib import Path

import torch
from simgpu.library import counters
from simgpu.runner import Runner
from torch import Tensor

from outlast.core.checkpoint import state_dict
from outlast.core.gradients import norms
from outlast.core.gradients.numerics import flat_gradients, tensor_hash
from outlast.core.parallel import Ranks
from outlast.programs.state.constant_tensors import content_hashes

SHAPES = ((), (1,), (7,), (12,), (2, 4), (3, 4), (3, 4), (0, 2), (2, 3, 9), (50, 6), (50, 6), (50, 6))


def assorted(*dtypes: torch.dtype) -> list[Tensor]:
    """Return GPU tensors of several shapes, some of them transposed or unaligned."""
    torch.manual_seed(0)
    tensors = [(50 * torch.randn(shape)).to("cuda", dtype) for dtype in dtypes for shape in SHAPES]
    return tensors + [view for t in tensors if t.dim() for view in (t[1:], t.transpose(0, -1))]


def splitmix(data: bytes) -> list[int]:
    sums = [0, 0]
    for number, (word,) in enumerate(struct.iter_unpack("<Q", data), 1):
        x = (word ^ number * 0x9E3779B97F4A7C15) % 2**64
        x = (x ^ x >> 30) * 0xBF58476D1CE4E5B9 % 2**64
        x = (x ^ x >> 27) * 0x94D049BB133111EB % 2**64
        x ^= x >> 31
        sums = [sums[0] + x, sums[1] + (x ^ x >> 29) * 0x9E3779B97F4A7C15]
    return sums


def stored_hash(t: Tensor) -> bytes:
    """Return the hash of a GPU tensor that stored digests contain, in Python's integers."""
    data = bytes(tensor_hash.tensor_bytes(t.cpu()))
    aligned, remainder = len(data) // 8 * 8, len(data) % 8
    body, tail = splitmix(data[:aligned]), splitmix(data[aligned:].ljust(8, bytes([remainder])))
    return struct.pack("<2Q", *((a + 3 * b) % 2**64 for a, b in zip(body, tail, strict=True)))


def compare_with_single_tensors() -> None:
    flat_gradients._STACK, norms._BLOCK, tensor_hash._CHUNK = 2048, 100, 64
    tensors = assorted(torch.float32, torch.bfloat16, torch.uint8, torch.bool, torch.complex64)
    tensors += [t.to("cuda:1") for t in tensors[:12]]
    assert [*map(bytes, tensor_hash.digest_inputs(tensors))] == [*map(stored_hash, tensors)]
    on_host = {str(i): t.cpu() for i, t in enumerate(tensors)}
    mixed = on_host | {str(i): t for i, t in enumerate(tensors) if i % 3}
    assert state_dict.slice_digest(mixed, 0) == state_dict.slice_digest(on_host, 0)
    grads = [g for g in tensors if g.is_floating_point() and g.numel()]
    rows = [norm for g in grads for norm in norms.folded_row_norms(g.reshape(len(g) if g.dim() else 1, -1)).tolist()]
    assert norms.norm_by_rows(grads, Ranks()) == math.fsum(norm * norm for norm in rows) ** 0.5


def test_batches_change_no_hash_or_norm(gpu: Runner, tmp_path: Path) -> None:
    result = gpu.call(compare_with_single_tensors, cwd=tmp_path, gpus=2)
    assert result.code == 0, result.output


def count(function: Callable[[], object]) -> list[int]:
    before = counters()
    function()
    return [counters().kernels - before.kernels, counters().host_waits - before.host_waits]


def costs(num_layers: int) -> list[list[int]]:
    state = {
        f"{i} {shape}": torch.randn(shape, device="cuda") for i in range(num_layers) for shape in ((8, 32), (32, 8))
    }
    return [
        count(lambda: norms.norm_by_rows([*state.values()], Ranks())),
        count(lambda: state_dict.digest(state)),
        count(lambda: state_dict.fast_digest(state, Ranks())),
        count(lambda: state_dict.slice_digest(state, 0)),
        count(lambda: content_hashes(state)),
    ]


def test_more_tensors_take_no_more_kernels_and_one_wait(gpu: Runner, tmp_path: Path) -> None:
    few, many = (gpu.call(costs, n, cwd=tmp_path).value for n in (2, 100))
    assert few == many and {waits for _, waits in many} == {1}
