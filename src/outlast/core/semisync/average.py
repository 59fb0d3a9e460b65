"""A compressed, weighted all-reduce whose result is bitwise identical on all groups."""

import bisect
import itertools
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial

import torch
from torch import Tensor

from outlast.core.gradients.exchange.interface import Exchange, Wait
from outlast.core.gradients.numerics.codec import Codec, Segments
from outlast.core.replication.transport.bucket import BucketExchange, Contribution
from outlast.core.replication.transport.bucket_store import PART_BYTES
from outlast.core.semisync.outliers import UpdateSize, Verdict

CHUNK_NUMEL = 1 << 21
"""The number of elements exchanged at a time. Chunks in flight need memory in addition to the fragment."""
MAX_CHUNKS_IN_FLIGHT = 2
MAX_PART_NUMEL = 1 << 24
"""The most elements in one object of a bucket. Decoding them takes 20 bytes each."""
MAX_EXACT_WEIGHT = 1 << 29
"""Up to this weight, its product with a float32 is exact in float64, so a fused multiply-add changes no bit."""
CACHED_NUMEL = 1 << 15
"""The number of elements whose float64 sums and terms fit into a CPU core's own cache."""
DECODED_CHUNKS = 4
"""How many of a dense codec's chunks a CPU decodes for a mean at a time, to spread the cost of the calls."""

EncodedChunk = tuple[int, list[Tensor]]
"""A chunk's number of elements, and its encoding by each group that has a weight."""


def average_(
    flat: Tensor,
    weights: Sequence[int],
    segments: Segments,
    exchange: Exchange,
    residual: Tensor | None = None,
    record: list[EncodedChunk] | None = None,
) -> None:
    """Replace each group's tensor by the weighted mean over all groups, in place and chunk by chunk.

    Each group gathers all encodings and sums them as in float64, in group order, so all get the same result. Unless it
    sends more bytes, each group instead reduces one shard and broadcasts that shard's mean in float32. After an error,
    the contents of `flat` are undefined.

    Args:
        flat: A float32 tensor of the same size on all groups.
        weights: Each group's weight, in group order. Their sum must not be 0.
        segments: The wire formats. The most compact one decides how all are exchanged.
        exchange: The connection to the other groups.
        residual: Receives the codec's rounding error on this group's contribution. Same size as `flat`.
        record: Receives the input of `decode_mean`, if this group has it and it is smaller than the mean.
    """
    size = exchange.size
    bytes_per_element = min(codec.num_bytes(codec.block) / codec.block for _, codec in segments)
    use_reduce_scatter = size * bytes_per_element >= bytes_per_element + 4
    record = record if sum(map(bool, weights)) * bytes_per_element < 4 else None
    start_chunk = _start_reduce_scatter if use_reduce_scatter else partial(_start_all_gather, record=record)
    in_flight: deque[Callable[[], Wait]] = deque()
    waits: list[Wait] = []
    for span, codec in _split(segments, lambda codec: max(1, CHUNK_NUMEL // (codec.block * size)) * size):
        in_flight.append(
            start_chunk(flat[span], weights, codec, exchange, None if residual is None else residual[span])
        )
        if len(in_flight) == MAX_CHUNKS_IN_FLIGHT:
            waits.append(in_flight.popleft()())
    while in_flight:
        waits.append(in_flight.popleft()())
    for wait in waits:
        wait()


def average_in_bucket_(
    flat: Tensor,
    exact_data: bytes,
    size: UpdateSize,
    judge: Callable[[Sequence[UpdateSize]], Verdict],
    segments: Segments,
    exchange: BucketExchange,
    residual: Tensor | None = None,
) -> tuple[list[Contribution], Verdict, list[bytes]]:
    """Like `average_`, but through a bucket: upload this group's encoding once, and download those of the others.

    Args:
        flat: As in `average_`. If all weights are 0, it is set to 0.
        exact_data: This group's serialized `exact_values`, which are uploaded with it.
        size: The size of this group's update.
        judge: Returns the groups' weights, given the sizes of their updates.
        segments: The wire formats.
        exchange: The connection to the other groups.
        residual: As in `average_`.

    Returns:
        All groups' contributions, the result of `judge`, and the `exact_data` of each group that has a weight. A
        contribution has parts of `part_sizes` elements, followed by those of its `exact_data`.
    """
    chunks = _split(segments, _blocks_per_part)
    own = list[Tensor]()

    def encode() -> Iterator[bytes]:
        for span, codec in chunks:
            own.append(encoded := _encode(flat, span, codec, residual))
            yield encoded.cpu().numpy().tobytes()
        for start in range(0, len(exact_data), PART_BYTES):
            yield exact_data[start : start + PART_BYTES]

    published = exchange.publish(size.tokens, encode() if size.tokens else (), size[1:])
    verdict = judge([UpdateSize._make((each.weight, *each.norms)) for each in published])
    contributions = [Contribution(weight, each.parts) for weight, each in zip(verdict.weights, published, strict=True)]
    counted = {rank: each for rank, each in enumerate(contributions) if each.weight}
    all_exact_data = [b""] * exchange.size
    if not counted:
        flat.zero_()
        return contributions, verdict, all_exact_data
    peers = [each for rank, each in counted.items() if rank != exchange.rank]
    downloads = exchange.download(each.parts[i] for i in range(len(chunks)) for each in peers)
    for i, (span, codec) in enumerate(chunks):
        sent = [
            own[i] if rank == exchange.rank else torch.frombuffer(bytearray(next(downloads)), dtype=torch.uint8)
            for rank in counted
        ]
        weights = [each.weight for each in counted.values()]
        _mean([data.to(flat.device) for data in sent], weights, codec, out=flat[span])
    for rank, each in counted.items():
        is_own = rank == exchange.rank
        all_exact_data[rank] = exact_data if is_own else b"".join(exchange.download(each.parts[len(chunks) :]))
    return contributions, verdict, all_exact_data


def part_sizes(segments: Segments) -> list[int]:
    """Return the numbers of elements in the parts of a contribution to a bucket."""
    return [span.stop - span.start for span, _ in _split(segments, _blocks_per_part)]


def _blocks_per_part(codec: Codec) -> int:
    return max(1, min(PART_BYTES // codec.num_bytes(codec.block), MAX_PART_NUMEL // codec.block))


def _split(segments: Segments, num_blocks: Callable[[Codec], int]) -> list[tuple[slice, Codec]]:
    """Split each segment into chunks of `num_blocks` of its codec's blocks, and return their spans and codecs."""
    chunks = list[tuple[slice, Codec]]()
    end = 0
    for numel, codec in segments:
        size = num_blocks(codec) * codec.block
        first, end = end, end + numel
        chunks += [(slice(start, min(start + size, end)), codec) for start in range(first, end, size)]
    return chunks


def decode_mean(chunks: Sequence[EncodedChunk], weights: Sequence[int], segments: Segments) -> Tensor:
    """Recompute the result of `average_` from the chunks that it recorded, and the nonzero weights."""
    ends = list(itertools.accumulate(numel for numel, _ in segments))
    start = 0
    mean = torch.empty(ends[-1], device=chunks[0][1][0].device)
    for numel, encoded in chunks:
        _mean(encoded, weights, segments[bisect.bisect(ends, start)][1], out=mean[start : start + numel])
        start += numel
    return mean


def _start_all_gather(
    chunk: Tensor,
    weights: Sequence[int],
    codec: Codec,
    exchange: Exchange,
    residual: Tensor | None,
    record: list[EncodedChunk] | None,
) -> Callable[[], Wait]:
    """Start sending a chunk to all groups. The returned function waits for theirs and writes the mean in place."""
    encoded = _encode(chunk, slice(None), codec, residual)
    received = [encoded if r == exchange.rank else torch.empty_like(encoded) for r in range(exchange.size)]
    wait = exchange.swap([encoded] * exchange.size, received)

    def finish() -> Wait:
        wait()
        if record is not None:  # copies, because this group's encoding may be a view of the chunk
            record.append((len(chunk), [data.clone() for data in itertools.compress(received, weights)]))
        _mean(received, weights, codec, out=chunk)
        return lambda: None

    return finish


def _start_reduce_scatter(
    chunk: Tensor, weights: Sequence[int], codec: Codec, exchange: Exchange, residual: Tensor | None
) -> Callable[[], Wait]:
    """Start reducing a chunk with one shard per group.

    The returned function waits for this group's shard, starts broadcasting its mean, and returns a function that waits
    for the other groups' means.
    """
    rank = exchange.rank
    size = exchange.size
    blocks = -(-len(chunk) // codec.block)
    ends = [min(-(-blocks * r // size) * codec.block, len(chunk)) for r in range(size + 1)]
    shards = [chunk[lo:hi] for lo, hi in itertools.pairwise(ends)]
    encoded = [_encode(chunk, slice(lo, hi), codec, residual) for lo, hi in itertools.pairwise(ends)]
    received = [encoded[rank] if r == rank else torch.empty_like(encoded[rank]) for r in range(size)]
    wait = exchange.swap(encoded, received)

    def finish() -> Wait:
        wait()
        _mean(received, weights, codec, out=shards[rank])
        return exchange.swap([shards[rank]] * size, shards)

    return finish


def _mean(sent: Sequence[Tensor], weights: Sequence[int], codec: Codec, out: Tensor) -> None:
    """Decode the groups' encoded tensors, and write their weighted mean to `out`, bitwise identical on any hardware.

    With a sparse codec, each element's mean is over the groups that sent it. Groups mostly send different elements, so
    a mean over all would shrink the update by their number.
    """
    counted = [(data, weight) for data, weight in zip(sent, weights, strict=True) if weight]
    weights = [weight for _, weight in counted]
    is_midpoint = len(weights) == 2 and weights[0] == weights[1] and not codec.is_sparse
    step = codec.cpu_chunk if out.is_cpu else max(len(out), 1)
    if uses_blocks := out.is_cpu and not codec.is_sparse:
        step *= DECODED_CHUNKS
    for start in range(0, len(out), step):
        part = out[start : start + step]
        span = slice(codec.num_bytes(start), codec.num_bytes(start + len(part)))
        decoded = (codec.decode(data[span], len(part)) for data, _ in counted)
        if is_midpoint:  # the same bits as in float64, several times faster
            torch.add(*decoded, out=part).mul_(0.5)
        elif uses_blocks:
            blocks = zip(*(value.split(CACHED_NUMEL) for value in decoded), strict=True)
            _weighted_means(blocks, weights, codec, outs=part.split(CACHED_NUMEL))
        else:
            _weighted_means([decoded], weights, codec, outs=[part])


def _weighted_means(
    blocks: Iterable[Iterable[Tensor]], weights: Sequence[int], codec: Codec, outs: Sequence[Tensor]
) -> None:
    """Compute the weighted mean of each block's float32 vectors in float64. Only the last block may be shorter."""
    total, term = outs[0].new_empty((2, len(outs[0])), dtype=torch.float64)
    dense_weight = total.new_tensor(sum(weights))
    for values, out in zip(blocks, outs, strict=True):
        if out.numel() < total.numel():
            total = total[: len(out)]
            term = term[: len(out)]
        total.zero_()
        sparse_weight = torch.zeros_like(total) if codec.is_sparse else None
        for value, weight in zip(values, weights, strict=True):
            term.copy_(value)
            if weight <= MAX_EXACT_WEIGHT:
                total.add_(term, alpha=weight)
            else:
                total.add_(term.mul_(weight))
            if sparse_weight is not None:
                sparse_weight.add_(term.ne_(0), alpha=weight)
        out.copy_(total.div_(dense_weight if sparse_weight is None else sparse_weight.clamp_(min=1)))


def _encode(flat: Tensor, span: slice, codec: Codec, residual: Tensor | None) -> Tensor:
    """Return the encoding of a span of a tensor, and write its rounding error to that span of `residual`."""
    encoded = codec.encode(part := flat[span])
    if residual is not None:
        torch.sub(part, codec.decode(encoded, len(part)), out=residual[span])
    return encoded
