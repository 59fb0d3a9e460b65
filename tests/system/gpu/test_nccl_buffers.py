"""NCCL between groups uses no memory that torch's allocator could already have given to another tensor."""

from contextlib import suppress
from datetime import timedelta
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from listeners import connect_all, open_network
from simgpu.runner import Runner
from torch.multiprocessing.reductions import StorageWeakRef

from outlast.config.timeouts import Timeouts
from outlast.core.gradients.exchange.interface import Wait
from outlast.core.replication.transport.cross_group import CrossGroupTransport, TransportError
from outlast.trainer.config import FaultTolerance

TIMEOUT_S = 60.0


def send_a_temporary(waits_on_side_stream: bool) -> list[float]:
    """Send a tensor that only NCCL's work refers to."""
    backend = dist.ProcessGroupNCCL(dist.HashStore(), 0, 1, dist.ProcessGroupNCCL.Options())
    output = torch.empty(2, device="cuda")
    work = backend.alltoall_base(output, torch.ones(2, device="cuda"), [2], [2], dist.AllToAllOptions())
    with torch.cuda.stream(torch.cuda.Stream() if waits_on_side_stream else None):
        work.wait(timedelta(seconds=TIMEOUT_S))
    return output.tolist()


@pytest.mark.parametrize("waits_on_side_stream", [False, True])
def test_the_simulator_reports_an_input_that_is_freed_on_another_stream(
    waits_on_side_stream: bool, gpu: Runner, tmp_path: Path
) -> None:
    assert gpu.call(send_a_temporary, waits_on_side_stream, cwd=tmp_path).value == [1.0, 1.0]
    hazards = [hazard.message.partition(":")[0] for hazard in gpu.take_hazards()]
    assert hazards == (["missing record_stream"] if waits_on_side_stream else [])


def connected_transports(backend: str = "nccl") -> list[CrossGroupTransport]:
    """Return the transports of two groups, each on its own GPU."""
    timeouts = Timeouts.from_config(FaultTolerance(detection=TIMEOUT_S))
    transports = [
        CrossGroupTransport(open_network(f"g{rank}:a"), timeouts, backend, torch.device("cuda", rank))
        for rank in range(2)
    ]
    connect_all(transports)
    return transports


def watch_buffers() -> list[StorageWeakRef]:
    """Return a list that gains the memory of each tensor that is passed to NCCL from now on."""
    buffers, all_to_all = list[StorageWeakRef](), dist.ProcessGroupNCCL.alltoall_base

    def recording(self: object, output: torch.Tensor, source: torch.Tensor, *args: object) -> object:
        buffers.extend(StorageWeakRef(tensor.untyped_storage()) for tensor in (output, source))
        return all_to_all(self, output, source, *args)

    dist.ProcessGroupNCCL.alltoall_base = recording
    return buffers


def swap_twice() -> list[list[float]]:
    """Start two swaps in each group before waiting for any, and return what arrived."""
    waits, received = [], []
    for rank, transport in enumerate(connected_transports()):
        for number in range(2):
            give = torch.full((2, 3), 10.0 * rank + number, device=f"cuda:{rank}")
            take = torch.zeros_like(give)
            waits.append(transport.swap(list(give), list(take), TIMEOUT_S))
            received.append(take[1 - rank])
    for wait in waits:
        wait()
    return [tensor.tolist() for tensor in received]


def test_a_swap_keeps_its_buffers_until_the_data_has_arrived(gpu: Runner, tmp_path: Path) -> None:
    """Otherwise the simulator reports a hazard, which fails the test."""
    assert gpu.call(swap_twice, cwd=tmp_path, gpus=2).value == [[value] * 3 for value in (10.0, 11.0, 0.0, 1.0)]


def abandon_a_swap() -> dict[str, list[bool]]:
    """Let a swap time out, and return whether its buffers have been freed when the abort begins and afterwards."""
    (transport, late_peer), buffers, freed = connected_transports(), watch_buffers(), {}

    def start_swap(member: CrossGroupTransport, timeout_s: float) -> Wait:
        give = torch.ones(2, 3, device=f"cuda:{member.rank}")
        return member.swap(list(give), list(torch.zeros_like(give)), timeout_s)

    def abort(backend: object) -> None:
        freed["at_abort"] = [buffer.expired() for buffer in buffers]
        start_swap(late_peer, TIMEOUT_S)()  # the Gloo operation that stands in for NCCL's can't be aborted

    dist.ProcessGroupNCCL.abort = abort
    with suppress(TransportError):
        start_swap(transport, 0.01)()
    transport.cancel()
    return freed | {"afterwards": [buffer.expired() for buffer in buffers[:2]]}


def test_a_failed_swap_keeps_its_buffers_until_the_abort_has_ended(gpu: Runner, tmp_path: Path) -> None:
    freed = gpu.call(abandon_a_swap, cwd=tmp_path, gpus=2).value
    assert freed == {"at_abort": [False, False], "afterwards": [True, True]}
