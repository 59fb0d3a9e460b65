"""The flat memory in which a rank sums its gradients, and the arithmetic that turns the sums into means."""

import math
from collections.abc import Iterable, Sequence
from itertools import accumulate

import numpy as np
import torch
from torch import Tensor

from outlast.core.gradients.numerics import fixed_point
from outlast.core.gradients.numerics.fixed_point_ranges import Exponents, GradientRanges
from outlast.core.gradients.numerics.flat_gradients import buckets, flat_dtype, flat_size
from outlast.core.gradients.numerics.sum_codec import Encoding

PIECE_BYTES = {"cpu": 1 << 23}
"""The most bytes of sums in a chunk, by device type. Each chunk costs thread wake-ups."""
_ACCELERATOR_PIECE_BYTES = 1 << 27
_MIN_CHUNKS = 64
"""A model gets smaller chunks if it would have fewer, which bounds the memory for transfers."""
_ALIGNMENT = 1024  # elements; GPU kernels are vectorized only for aligned addresses

Segment = tuple[int, int, float | Tensor]
"""A start and an end in the flat sums, and the factor (or one per element) that turns that range into means."""


def chunk_size(size: int, itemsize: int, device: torch.device) -> int:
    """Return the elements per chunk. On a CPU, the fixed cost of a chunk competes with the training for a core."""
    largest = PIECE_BYTES.get(device.type, _ACCELERATOR_PIECE_BYTES) // itemsize
    smallest = largest * 3 // 4 if device.type == "cpu" else largest // 4
    return min(max(size // _MIN_CHUNKS // _ALIGNMENT * _ALIGNMENT, smallest), largest)


class SumBuffer:
    """The flat gradient sums of some parameters. An element `g` is stored as `round(g * 2**(precision - limit))`.

    Gradients are added by *bucket*: one parameter, or several consecutive small ones. Sums are all-reduced by *chunk*,
    a range of `chunk_size` elements.

    Args:
        params: The trainable parameters.
        ranges: Their fixed-point ranges.
        device: The device of the sums.
        in_place: Whether means overwrite the sums. A chunk that holds its mean is *final*, and ignores later additions.

    Attributes:
        grad: The flat means, after `finish`.
        final: The final chunks.
        num_terms: How many gradients each sum has at most.
    """

    def __init__(self, params: Sequence[Tensor], ranges: GradientRanges, device: torch.device, in_place: bool) -> None:
        self.in_place = in_place
        self._ranges = ranges
        self.device = device
        self.sizes = [flat_size(p) for p in params]
        self._starts = [0, *accumulate(self.sizes)]
        size = self._starts[-1]
        dtype = flat_dtype(params)
        self.sums = torch.zeros(size, dtype=torch.int64, device=device)
        self.grad = self.sums.view(dtype)[:size] if in_place else torch.zeros(size, dtype=dtype, device=device)
        self.buckets = buckets(params) if self.sums.is_cpu else [slice(i, i + 1) for i in range(len(params))]
        self._spans = [(self._starts[bucket.start], self._starts[bucket.stop]) for bucket in self.buckets]
        self._bucket_sums = [self.sums[lo:hi] for lo, hi in self._spans]
        self.chunk_size = chunk_size(size, self.sums.itemsize, device)
        self.num_chunks = -(-size // self.chunk_size)
        self._is_bfloat16 = all(getattr(p, "grad_dtype", p.dtype) is torch.bfloat16 for p in params)
        self._peaks = self.grad.new_zeros(len(params), dtype=torch.float64)
        self._term = self.grad.new_zeros(len(params)), 1.0
        """The largest magnitude of each parameter's gradient in the latest term, and the term's factor. The tensor is
        never replaced: on a GPU, the exchange's stream could read a new one before its zeros are written."""
        self.clear()

    def clear(self) -> None:
        """Discard all sums and means. The memory is overwritten only when it is next used."""
        self.final = set[int]()
        self.num_terms = 0.0
        self._unwritten = set(range(len(self.buckets)))
        self._is_finished = False
        self._peaks.zero_()
        self._term = self._term[0].zero_(), 1.0

    @property
    def is_unused(self) -> bool:
        """Whether the buffer holds neither sums nor means."""
        return len(self._unwritten) == len(self.buckets)

    # Adding ----------------------------------------------------------------------------------------

    def begin_term(self, factor: float) -> None:
        """Start adding one gradient, such as a microbatch's, that is multiplied by `factor`."""
        self._term = self._term[0].zero_(), factor
        self.num_terms += 1

    @property
    def factor(self) -> float:
        """The multiplier of the current term."""
        return self._term[1]

    def add(self, index: int, flat: Tensor) -> None:
        """Add the current term's flat gradient of the bucket with this index."""
        (peaks, factor) = self._term
        bucket = self.buckets[index]
        start = self._spans[index][0]
        if self.final.isdisjoint(self.chunks_of(index)):
            self._add(bucket, self._bucket_sums[index], flat, peaks[bucket], factor, index in self._unwritten)
            self._unwritten.discard(index)
            return
        size = self.chunk_size if bucket.stop - bucket.start == 1 else len(flat)
        for offset in range(0, len(flat), size):
            part = flat[offset : offset + size]
            found = torch.zeros_like(peaks[bucket])
            self._add(bucket, sums := self.sums.new_empty(len(part)), part, found, factor, True)
            torch.maximum(peaks[bucket], found, out=peaks[bucket])
            self._add_outside_final(start + offset, sums)

    def end_term(self) -> Tensor:
        """Return the largest magnitude of each parameter's weighted gradient in the current term, in float64."""
        self.zero_unwritten()
        peaks = self._term[0].mul(abs(self._term[1])).double()
        torch.maximum(self._peaks, peaks, out=self._peaks)
        return peaks

    def add_sums(self, start: int, sums: Tensor) -> None:
        """Add another rank's sums, beginning at element `start`."""
        self.zero_unwritten()
        self.num_terms = math.inf
        self._add_outside_final(start, sums)

    def zero_unwritten(self) -> None:
        """Zero the buckets to which nothing was added since `clear`."""
        if self._unwritten and self.is_unused:
            self.sums.zero_()
        else:
            for index in self._unwritten:
                self._bucket_sums[index].zero_()
        self._unwritten.clear()

    def _add_outside_final(self, start: int, sums: Tensor) -> None:
        for chunk in self._chunks_between(start, start + len(sums)):
            if chunk not in self.final:
                lo, hi = self.bounds(chunk)
                lo = max(lo, start)
                hi = min(hi, start + len(sums))
                self.sums[lo:hi].add_(sums[lo - start : hi - start])

    # Chunks ----------------------------------------------------------------------------------------

    def bounds(self, chunk: int) -> tuple[int, int]:
        """Return the first element of a chunk, and the one after its last."""
        return chunk * self.chunk_size, min((chunk + 1) * self.chunk_size, len(self.sums))

    def chunks_of(self, index: int) -> range:
        """Return the chunks that hold elements of the bucket with this index."""
        return self._chunks_between(*self._spans[index])

    def _chunks_between(self, lo: int, hi: int) -> range:
        return range(lo // self.chunk_size, -(-hi // self.chunk_size)) if lo < hi else range(0)

    def means_of(self, chunk: int) -> Tensor:
        """Return where a chunk's means are kept: in its own sums, until `finish` has moved all into `grad`."""
        lo, hi = self.bounds(chunk)
        is_in_sums = self.in_place and not self._is_finished
        return self.sums[lo:hi].view(self.grad.dtype)[: hi - lo] if is_in_sums else self.grad[lo:hi]

    def is_out_of_range(self, chunk: int) -> Tensor:
        """Return a device bool that is true if a chunk's sums are invalid, because a gradient didn't fit its range."""
        (lo, hi) = self.bounds(chunk)
        (latest, factor) = self._term
        params = slice(int(np.searchsorted(self._starts, lo, "right")) - 1, int(np.searchsorted(self._starts, hi)))
        peaks = torch.maximum(self._peaks[params], latest[params].mul(abs(factor)))
        limits = torch.from_numpy(np.ldexp(1.0, self._ranges.limits[params].clip(max=1023).astype(np.int32)))
        return ~(peaks <= limits.to(peaks.device, non_blocking=True)).all()

    def finish(self, segments: Sequence[Segment], chunks: Iterable[int] = ()) -> None:
        """Convert the given chunks from this buffer's own sums to means, and leave the means of all in `grad`."""
        if self._is_finished:
            return
        chunks = set(chunks) - self.final
        for chunk in range(self.num_chunks):  # in this order, a chunk overwrites only what has been moved
            lo, hi = self.bounds(chunk)
            source = self.means_of(chunk)
            target = self.grad[lo:hi]
            if chunk in chunks and self.in_place and chunk == 0:
                target.copy_(self.write_means(self.sums[lo:hi], lo, torch.empty_like(target), segments))
            elif chunk in chunks:
                self.write_means(self.sums[lo:hi], lo, target, segments)
            elif source.storage_offset() != target.storage_offset():
                target.copy_(source)
        if self.in_place:
            self.final = set(range(self.num_chunks))
            self._is_finished = True

    def write_means(self, total: Tensor, start: int, out: Tensor, segments: Sequence[Segment]) -> Tensor:
        """Convert the sums of all microbatches, which begin at element `start`, to means in `out`. Return `out`."""
        end = start + len(total)
        for first, last, factor in segments:
            lo = max(first, start)
            hi = min(last, end)
            if lo < hi:
                part = factor[lo - first : hi - first] if isinstance(factor, Tensor) else factor
                fixed_point.mean(total[lo - start : hi - start], out[lo - start : hi - start], part)
        return out

    # Arithmetic ------------------------------------------------------------------------------------

    def segments(self, limits: Exponents, factor: float) -> list[Segment]:
        """Split the sums into ranges, each with what multiplies it to get `factor` times the summed gradient."""
        factors = np.ldexp(factor, limits - self._ranges.precision)
        segments = list[Segment]()
        for bucket, (lo, hi) in zip(self.buckets, self._spans, strict=True):
            values = factors[bucket]
            if len(values) > 1 and (values != values[0]).any():
                segments.append((lo, hi, torch.from_numpy(values.repeat(self.sizes[bucket]))))
                continue
            value = float(values[0])
            if segments and isinstance(previous := segments[-1][2], float) and previous == value:
                lo = segments.pop()[0]
            segments.append((lo, hi, value))
        return segments

    def encoding(self) -> Encoding:
        """Return the shortest lossless encoding of the sums."""
        if not self.num_terms or self.grad.dtype is not torch.float32:
            return Encoding.RAW if self.num_terms else Encoding.ZEROS
        if self.num_terms > 1:
            return Encoding.RAW
        is_power_of_two = abs(math.frexp(self._term[1])[0]) == 0.5
        return Encoding.BFLOAT16 if self._is_bfloat16 and is_power_of_two else Encoding.FLOAT32

    def _add(self, bucket: slice, sums: Tensor, flat: Tensor, peaks: Tensor, factor: float, first: bool) -> None:
        """Add `flat * factor` to `sums`, or overwrite them if `first`. Write the largest magnitudes to `peaks`."""
        bits = (self._ranges.precision - self._ranges.limits[bucket]).tolist()
        if len(bits) == 1:
            fixed_point.add(sums, flat, peaks, factor, bits[0], first)
        else:
            fixed_point.add_bucket(sums, flat, self.sizes[bucket], peaks, factor, bits, first)
