"""SparseLoCo's wire format: the largest elements of each block of 4,096, with two bits for each value.

`docs/reference/rounds.md` specifies the format. Positions use the Elias-Fano code, whose size is fixed and, at a
density of 2%, within 12% of the least possible. Ranking and summing are done on integers, so all devices produce the
same bytes.
"""

import torch
from torch import Tensor
from torch.nn.functional import pad

from outlast.core.gradients.numerics.codec import BF16_MAX, MIN_SCALE, Codec

BLOCK = 4096
_ROW = 64  # a block is 64 rows of 64 elements: a position's column is stored in binary, and its row in unary
_NEGATIVE, _LARGE = 64, 128  # the bits of an entry above its column
_LEVEL_BYTES = 4
_FIXED_POINT = 2.0**20
_LLOYD_STEPS = 3


class TopKCodec(Codec):
    """A codec that keeps each block's largest magnitudes, and rounds each of them to one of two levels.

    Zeros stay zero. A partial block takes as many bytes, and keeps as many elements, as a full one. Any bytes of the
    right length decode to finite values.

    Args:
        density: The fraction of elements to keep.
    """

    cpu_chunk = 1 << 19
    is_sparse = True

    def __init__(self, density: float) -> None:
        super().__init__("top-k", bits=2, block=BLOCK, scale_bytes=_LEVEL_BYTES)
        self.k = max(1, round(density * BLOCK))
        self._row_bytes = -(-(self.k + _ROW) // 8)

    def num_bytes(self, numel: int) -> int:
        """Return the exact encoded size of `numel` elements."""
        return -(-numel // BLOCK) * (_LEVEL_BYTES + self.k + self._row_bytes)

    def _encode(self, x: Tensor) -> Tensor:
        blocks = (pad(x, (0, -len(x) % BLOCK)) if len(x) % BLOCK else x).view(-1, BLOCK)
        positions = _largest(blocks, self.k)
        is_kept = blocks.gather(1, positions).abs() >= MIN_SCALE
        positions = positions.where(is_kept, BLOCK).sort().values  # unused entries come last
        is_kept = positions < BLOCK
        values = blocks.gather(1, positions % BLOCK) * is_kept
        levels, is_large = _two_levels(values.abs(), is_kept)
        entries = positions % _ROW + (values < 0) * _NEGATIVE + is_large * _LARGE
        rows = torch.zeros(len(blocks), self._row_bytes * 8, dtype=torch.bool, device=x.device)
        rows.scatter_(1, positions // _ROW + torch.arange(self.k, device=x.device), is_kept)
        row_bytes = (rows.unflatten(1, (-1, 8)) * _bit_values(x.device)).sum(2, dtype=torch.uint8)
        return torch.cat((levels.view(torch.uint8), entries.to(torch.uint8), row_bytes), 1).flatten()

    def _decode(self, data: Tensor) -> Tensor:
        size = self.num_bytes(BLOCK)
        numbers = torch.arange(self.k, device=data.device)
        levels, entries, row_bytes = data.view(len(data) // size, size).split(
            (_LEVEL_BYTES, self.k, self._row_bytes), 1
        )
        levels = levels.reshape(-1).clone().view(torch.bfloat16).float().nan_to_num_(0.0).clamp_(MIN_SCALE, BF16_MAX)
        entries = entries.long()
        values = levels.view(len(entries), 2).gather(1, entries // _LARGE)
        values = values.where(entries & _NEGATIVE == 0, -values)
        ones_so_far = (row_bytes[:, :, None] & _bit_values(data.device) != 0).flatten(1).cumsum(1)
        rows = torch.searchsorted(ones_so_far, (numbers + 1).repeat(len(entries), 1)) - numbers
        positions = rows * _ROW + entries % _ROW
        # A repeated position would be written in an order that depends on the device.
        is_valid = (positions < BLOCK) & (positions > pad(positions.cummax(1).values, (1, -1), value=-1))
        blocks = torch.zeros(len(entries), BLOCK, device=data.device)
        return blocks.scatter_add_(1, positions % BLOCK, values.where(is_valid, 0.0)).flatten()


def _largest(blocks: Tensor, k: int) -> Tensor:
    """Return the positions of each block's `k` largest magnitudes, in any order.

    The position replaces the low 12 bits of each magnitude, so that the earlier element wins a tie on every device.
    """
    reversed_positions = torch.arange(BLOCK - 1, -1, -1, dtype=torch.int32, device=blocks.device)
    keys = (blocks.view(torch.int32) & (2**31 - BLOCK)).bitwise_or_(reversed_positions)
    if keys.is_cpu:  # NumPy's vectorized selection is several times faster than torch's
        keys.numpy().partition(BLOCK - k)
        keys = keys[:, BLOCK - k :]
    else:
        keys = keys.topk(k, sorted=False).values
    return (BLOCK - 1 - (keys & BLOCK - 1)).long()


def _two_levels(magnitudes: Tensor, is_kept: Tensor) -> tuple[Tensor, Tensor]:
    """Cluster each block's kept magnitudes into small and large ones, with Lloyd's algorithm.

    Returns:
        The two clusters' means, as bf16 of shape [blocks, 2], and whether each element is in the large cluster. With
        means as levels, the rounding error is smaller than the input, which keeps the error feedback bounded.
    """
    largest = magnitudes.amax(1, keepdim=True).clamp_(min=MIN_SCALE)
    fixed = (magnitudes / largest).mul_(_FIXED_POINT).round_().long()

    def mean(is_member: Tensor) -> Tensor:
        return (fixed * is_member).sum(1, keepdim=True) // is_member.sum(1, keepdim=True).clamp_(min=1)

    small = large = mean(is_kept)
    is_large = is_kept
    for _ in range(_LLOYD_STEPS):
        is_large = is_kept & (2 * fixed >= small + large)
        small = mean(is_kept & ~is_large)
        large = mean(is_large)
    levels = torch.cat((small, large), 1).float().mul_(1 / _FIXED_POINT).mul_(largest)
    return levels.clamp_(MIN_SCALE, BF16_MAX).bfloat16(), is_large


def _bit_values(device: torch.device) -> Tensor:
    return torch.tensor([1 << bit for bit in range(8)], dtype=torch.uint8, device=device)
