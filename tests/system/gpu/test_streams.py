"""Reconnections and heals don't take further streams from torch's pool."""

from datetime import timedelta
from pathlib import Path

import torch
from listeners import open_network
from simgpu.runner import Runner

from outlast.core.checkpoint.host_buffer import HostBuffer
from outlast.core.replication.transfer.server import PayloadServer
from outlast.core.replication.transfer.snapshot_cache import SnapshotCache
from outlast.core.replication.transport.process_groups import Nccl, PinnedCopies


def streams_taken() -> list[int]:
    """Return how many streams each of three reconnections and heals takes."""
    device, taken = torch.device("cuda", 0), list[int]()
    cache = SnapshotCache(PayloadServer(open_network(), 5.0), HostBuffer(device), 5.0, None, False)
    for step in range(3):
        before, state = torch.cuda.Stream().stream_id, torch.ones(4, device=device)
        Nccl(timedelta(seconds=5), device)
        PinnedCopies(device).start_copies([state])[1]()
        cache.offer(f"state{step}", step, {"weight": state}, {}, ["g1:a"], lambda **_: None, False)
        cache.wait_for_copy()
        taken.append(torch.cuda.Stream().stream_id - before - 1)
    return taken


def test_each_kind_of_background_work_keeps_its_stream(gpu: Runner, tmp_path: Path) -> None:
    assert gpu.call(streams_taken, cwd=tmp_path).value == [3, 0, 0]
