"""The pieces of a split share take no more of the GPU than whole shares do, and leave it only once."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch
from cases import in_release
from simgpu.library import counters
from simgpu.runner import Runner

from outlast.core.gradients.exact import sum_buffer
from outlast.core.gradients.float.share_accumulator import ShareAccumulator
from outlast.core.gradients.float.shares import divide
from outlast.core.gradients.numerics.number_formats import term_format
from tests.system.gpu.test_nccl_buffers import TIMEOUT_S, connected_transports

MICROBATCHES, CHUNK_BYTES, NUM_CHUNKS = 32, 1 << 16, 3


def exchange_pieces(backend: str, on_device: bool, is_early: bool = False, codec: str = "") -> dict[str, float]:
    """Let two groups compute half of a share each. Return what their all-reduce costs in all, in chunks."""
    sum_buffer.PIECE_BYTES["cuda"] = 4 * CHUNK_BYTES
    gradients = torch.randn(MICROBATCHES, NUM_CHUNKS * CHUNK_BYTES // 4)
    transports, groups = connected_transports(backend), list[ShareAccumulator]()
    for rank in range(2):
        weight = torch.zeros_like(gradients[0], device=f"cuda:{rank}", requires_grad=True)
        groups.append(group := ShareAccumulator([weight], MICROBATCHES, 1, codec=codec))
        group.shares, group.allows_pieces, group.reduction.on_device = divide(MICROBATCHES, 1, 1), True, on_device
        if is_early:
            transfers = [{1: range(slot, slot + 1)} for slot in range(MICROBATCHES // 2, MICROBATCHES - 1)]
            group.send_pieces_early(transports[rank].exchange(None, TIMEOUT_S), transfers)
        for slot in range(rank * MICROBATCHES // 2, (rank + 1) * MICROBATCHES // 2):
            with group.computing(slot=slot):
                weight.backward(gradients[slot].to(weight.device))
            group.add(slot, torch.zeros(()), 1)

    def settle(rank: int) -> None:
        torch.cuda.set_device(rank)
        groups[rank].settle(transports[rank].exchange(None, TIMEOUT_S))

    torch.cuda.reset_peak_memory_stats()
    before = counters()
    with ThreadPoolExecutor(2) as threads:
        list(threads.map(settle, range(2)))
    after = counters()
    rounded = term_format(codec, torch.float32).round
    for group in groups:
        group.hand_out()
        assert torch.equal(group.params[0].grad.cpu(), rounded(rounded(sum(gradients)) / MICROBATCHES).float())
    return {
        "before": before.allocated_bytes / CHUNK_BYTES,
        "buffers": (after.peak_bytes - before.allocated_bytes) / CHUNK_BYTES,
        "to_host": (after.bytes_to_host - before.bytes_to_host) / CHUNK_BYTES,
    }


@pytest.mark.parametrize(("backend", "on_device"), [("gloo", False), *in_release(("nccl", True), ("nccl", False))])
def test_the_buffers_do_not_grow_with_the_pieces(backend: str, on_device: bool, gpu: Runner, tmp_path: Path) -> None:
    chunks = gpu.call(exchange_pieces, backend, on_device, cwd=tmp_path, gpus=2).value
    assert chunks["buffers"] <= 2 * (9 + NUM_CHUNKS * on_device)
    if backend == "gloo":  # each group sends half of its last piece and half of the mean, and keeps the whole mean
        assert chunks["to_host"] == pytest.approx(2 * 2 * NUM_CHUNKS, abs=0.1)


@pytest.mark.parametrize("codec", ["", *in_release("bf16", "int8")])
def test_early_pieces_wait_in_host_memory(codec: str, gpu: Runner, tmp_path: Path) -> None:
    chunks = gpu.call(exchange_pieces, "gloo", False, True, codec, cwd=tmp_path, gpus=2).value
    assert chunks["before"] == pytest.approx(2 * 2 * NUM_CHUNKS, abs=0.1)  # each group's weight and last piece
    assert chunks["buffers"] <= 2 * 9
