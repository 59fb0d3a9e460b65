"""Reads a checkpoint's tensors without holding their files in memory too.

`HuggingFaceStorageReader` maps a file until it has read all of it, so a process that loads a large array would have it
twice. This reader passes it a few megabytes of the requests at a time.
"""

from collections.abc import Iterator
from dataclasses import replace

import torch
from torch.distributed.checkpoint.hf_storage import HuggingFaceStorageReader
from torch.distributed.checkpoint.planner import LoadPlan, LoadPlanner, ReadItem
from torch.futures import Future

PIECE_ELEMENTS = 8 << 20
"""About how many elements are read before their file is unmapped."""


class PiecewiseReader(HuggingFaceStorageReader):
    """A storage reader that maps only a small part of a file at a time."""

    def read_data(self, plan: LoadPlan, planner: LoadPlanner) -> Future[None]:
        """Copy the requested parts of the stored tensors into their destinations."""
        pieces = list[ReadItem]()
        num_elements = 0
        for item in plan.items:
            for piece in _pieces_of(item):
                if num_elements + piece.lengths.numel() > PIECE_ELEMENTS:
                    super().read_data(replace(plan, items=pieces), planner).wait()
                    pieces = []
                    num_elements = 0
                pieces.append(piece)
                num_elements += piece.lengths.numel()
        return super().read_data(replace(plan, items=pieces), planner)


def _pieces_of(item: ReadItem) -> Iterator[ReadItem]:
    """Split a request along its outermost dimensions, so that each piece is close together in the file."""
    if item.lengths.numel() <= PIECE_ELEMENTS:
        yield item
        return
    dim = next(dim for dim, length in enumerate(item.lengths) if length > 1)
    half = item.lengths[dim] // 2

    def added(sizes: torch.Size, amount: int) -> torch.Size:
        return torch.Size([*sizes[:dim], sizes[dim] + amount, *sizes[dim + 1 :]])

    yield from _pieces_of(replace(item, lengths=added(item.lengths, half - item.lengths[dim])))
    yield from _pieces_of(
        replace(
            item,
            storage_offsets=added(item.storage_offsets, half),
            dest_offsets=added(item.dest_offsets, half),
            lengths=added(item.lengths, -half),
        )
    )
