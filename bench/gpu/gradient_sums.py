"""Accumulate fixed gradients in every way that outlast can, so that checks and tests can compare the means bitwise.

Replica groups are threads of this process, which exchange their chunks through queues in host memory.
"""

import math
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from queue import SimpleQueue
from typing import Any

import torch
from torch import Tensor

from outlast.core.gradients.exact.accumulator import ExactAccumulator
from outlast.core.gradients.exchange.interface import Exchange, Wait
from outlast.core.gradients.exchange.microbatch_stats import IncompleteStepError
from outlast.core.gradients.exchange.overlap import Background
from outlast.core.gradients.numerics import sum_codec
from outlast.core.gradients.numerics.sum_codec import Encoding
from outlast.core.gradients.watcher import Expected
from outlast.core.parallel.devices import on_stream, side_stream

SIZES, CHUNK = (30_001, 3, 12_289, 5000), 8209
"""Odd sizes, so that parameters and chunks are misaligned and straddle each other. Half a chunk is enough to pack."""
TOKENS, TIMEOUT_S = 7, 60.0


class QueueExchange(Exchange):
    """One of two threads' end of an `Exchange`, which fails after `max_swaps` swaps as if the peer had died."""

    size = 2

    def __init__(self, rank: int, inboxes: Sequence[SimpleQueue[Tensor]], max_swaps: float) -> None:
        self.rank, self._inboxes, self._swaps_left = rank, inboxes, max_swaps

    def add(self, tensor: Tensor) -> None:
        """All-reduce a tensor on the host."""
        tensor += self._send_and_receive(tensor)

    def swap(self, give: Sequence[Tensor], take: Sequence[Tensor]) -> Wait:
        """Exchange one message with the peer."""
        self._swaps_left -= 1
        if self._swaps_left < 0:
            raise IncompleteStepError("the peer has died")
        message = self._send_and_receive(give[1 - self.rank])
        take[1 - self.rank][: len(message)].copy_(message)
        return lambda: None

    def _send_and_receive(self, tensor: Tensor) -> Tensor:
        self._inboxes[1 - self.rank].put(tensor.to("cpu", copy=True))
        return self._inboxes[self.rank].get(timeout=TIMEOUT_S)


def gradients(unit: int, dtype: torch.dtype) -> list[Tensor]:
    """Return a microbatch's gradients, whose elements have magnitudes from 1e-16 to 1."""
    generator = torch.Generator().manual_seed(unit)
    normal, exponents = (draw(sum(SIZES), generator=generator) for draw in (torch.randn, torch.rand))
    return list((normal * 10 ** (-16 * exponents**4)).to(dtype).split(list(SIZES)))


def make_sums(device: str, dtype: torch.dtype, units: int, folds: bool) -> ExactAccumulator:
    """Return an empty accumulator whose memory holds garbage, as it does after a step."""
    params = [torch.zeros(size, dtype=dtype, device=device, requires_grad=True) for size in SIZES]
    sums = ExactAccumulator(params, units, TOKENS, in_place=folds)
    sums.buffer.chunk_size, sums.buffer.num_chunks = CHUNK, -(-sums.size // CHUNK)
    sums.buffer.sums.fill_(-12345)
    return sums


def compute(sums: ExactAccumulator, units: Iterable[int]) -> None:
    """Run the microbatches' backward passes, which are exact on any device, and accumulate their gradients."""
    for unit in units:
        grads = [g.to(sums.device) for g in gradients(unit, sums.params[0].dtype)]
        loss = torch.stack([(p * g).sum() for p, g in zip(sums.params, grads, strict=True)]).sum()
        with sums.folder.folding(Expected(unit, 1.0, TOKENS)):
            loss.backward()
        assert all((p.grad is None) == sums.buffer.in_place for p in sums.params), "folding frees the gradients"
        sums.add(unit, loss, TOKENS)


def mean_alone(device: str, dtype: torch.dtype, units: int, folds: bool) -> Tensor:
    """Return the mean gradient of a group that computes all microbatches."""
    compute(sums := make_sums(device, dtype, units, folds), range(units))
    return sums.settle().grad.cpu()


def means_of_pair(device: str, dtype: torch.dtype, units: int, encoding: Encoding, max_swaps: float) -> list[Tensor]:
    """Return the means of two groups that overlap their all-reduce. If it fails, each finishes the step alone."""
    inboxes = [SimpleQueue[Tensor]() for _ in range(2)]

    def run_group(rank: int) -> Tensor:
        sums, exchange = make_sums(device, dtype, units, folds=True), QueueExchange(rank, inboxes, max_swaps)

        def submit(work: Callable[[Exchange], Any]) -> Future[Any]:
            stream = side_stream(sums.device)

            def run() -> Any:
                with on_stream(stream):
                    return work(exchange)

            return threads.submit(run)

        *earlier, last = range(rank, units, 2)
        compute(sums, earlier)
        sums.allow_overlap(Background(submit, TIMEOUT_S))
        compute(sums, [last])
        assert sums.reduction.overlap and sums.buffer.encoding() is encoding
        try:
            return sums.settle(exchange).grad.cpu()
        except IncompleteStepError:
            sums.reduction.abort()
        assert 0 < len(sums.buffer.final) < sums.buffer.num_chunks, "the all-reduce failed halfway"
        compute(sums, range(1 - rank, units, 2))
        return sums.settle().grad.cpu()

    with ThreadPoolExecutor(4) as threads:
        return list(threads.map(run_group, range(2)))


CASES = (
    (torch.float32, 2, Encoding.FLOAT32),
    (torch.bfloat16, 2, Encoding.BFLOAT16),
    (torch.float32, 4, Encoding.RAW),
)
"""The dtype and the number of microbatches with which two groups use each encoding."""


def folded_means(device: str, dtype: torch.dtype, units: int, encoding: Encoding) -> dict[str, list[Tensor]]:
    """Return the means of one of `CASES` by scenario. All must equal `mean_alone` without folding."""
    return {
        "alone": [mean_alone(device, dtype, units, folds=True)],
        "overlapped": means_of_pair(device, dtype, units, encoding, math.inf),
        "interrupted": means_of_pair(device, dtype, units, encoding, 8),
    }


def lossy_encodings(device: str) -> list[str]:
    """Return the encodings that change some sum on a device. The sums have all magnitudes, up to 2**62."""
    size, lossy = 100_003, list[str]()
    header = torch.zeros(sum_codec.HEADER_WORDS, dtype=torch.int64, device=device)
    cases = [(Encoding.BFLOAT16, 8), (Encoding.FLOAT32, 24), (Encoding.RAW, 62)]
    for encoding, bits in cases:
        sums = torch.randint(-(2**bits), 2**bits + 1, (size,)) << torch.randint(63 - bits, (size,))
        sums[:3] = torch.tensor([2**62, -(2**62), 0])
        sent = sum_codec.encode(on_device := sums.to(device), encoding, header)
        received = sum_codec.receive_buffer(on_device, encoding)
        received[: len(sent)] = sent
        decoded = sum_codec.decode(received, encoding, on_device)
        if decoded is None or not decoded.cpu().equal(sums):
            lossy.append(f"{encoding.name} with {bits} bits")
    return lossy
