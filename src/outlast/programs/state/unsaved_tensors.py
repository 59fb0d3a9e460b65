"""Compares the tensors that each process computes for itself, such as a table of sines, between hosts.

A model is usually built on the CPU, so these can differ in their last bits although the hosts' GPUs are equal.
"""

import math
from collections.abc import Mapping, Sequence
from itertools import islice
from typing import Any

import numpy as np
from torch import Tensor, nn

from outlast.programs.state.tracking.objects import MISSING, Kind
from outlast.programs.state.tracking.snapshot import Entry, Snapshot, is_readable

UNSAVED_TENSORS = "unsaved tensors"
"""The key of their summaries in a stored state, and in what a group tells its peers."""
ROUNDED_DIFFERENTLY = (
    "warning: {} isn't saved, and differs slightly between the hosts of this run, as when two CPUs round differently. "
    "If training uses it, the run isn't reproducible: compute it on the GPU, or load it from a file"
)
MAX_TENSORS = 128
_MAX_MAGNITUDE = 1e30
"""Larger values, such as the infinities in a mask, don't count."""
_SAMPLED_ELEMENTS = 256
_TOLERANCE = 1e-3
_DTYPES = ("bfloat16", "float16", "float32", "float64", "complex64", "complex128")

Summaries = Mapping[str, Sequence[Any]]
"""A tensor's name -> its hash, and the norm and a random projection of some of its elements."""


def summarize_unsaved(initial: Snapshot) -> Summaries:
    """Return the summaries of the distinct floating-point tensors and arrays in a snapshot, the model's first."""
    entries = [*filter(_is_compared, initial.entries.values())]
    entries.sort(key=lambda entry: not issubclass(type(entry.owners[0].value), nn.Module))
    by_hash = dict[int, Entry]()
    for entry in entries:
        by_hash.setdefault(_content_hash(entry), entry)
    return {entry.name: [h, *_measure(entry.value)] for h, entry in islice(by_hash.items(), MAX_TENSORS)}


def rounded_differently(ours: Summaries, theirs: Summaries) -> list[str]:
    """Return the names of the tensors that are nearly equal in two processes, but not bitwise.

    One that differs by more belongs to its process, as a scratch buffer does, or is an edit that changes the losses.
    """
    names = list[str]()
    for name in sorted(ours.keys() & theirs.keys()):
        (our_hash, norm, our_projection) = ours[name]
        (their_hash, _, their_projection) = theirs[name]
        if our_hash != their_hash and abs(our_projection - their_projection) < _TOLERANCE * norm:
            names.append(name)
    return names


def _is_compared(entry: Entry) -> bool:
    value = entry.value
    if entry.kind is not Kind.ARRAY or entry.signature in (None, MISSING) or entry.sample_of or not is_readable(value):
        return False
    if type(value) is np.ndarray:
        return value.size > 1 and value.dtype.name in _DTYPES
    return type(value) is Tensor and value.numel() > 1 and str(value.dtype).removeprefix("torch.") in _DTYPES


def _content_hash(entry: Entry) -> int:
    """Return the hash in an entry's signature, without an array's shape or a large tensor's version."""
    if isinstance(entry.value, np.ndarray):
        return entry.signature[1]
    return entry.signature[0] if isinstance(entry.signature, tuple) else entry.signature


def _measure(array: Any) -> tuple[float, float]:
    """Return the norm and a fixed random projection of evenly spaced elements."""
    size = math.prod(array.shape)
    sample = array[np.unravel_index(np.arange(0, size, size // _SAMPLED_ELEMENTS | 1), tuple(array.shape))]
    values = np.real(sample.tolist())
    values = np.where(np.abs(values) < _MAX_MAGNITUDE, values, 0.0)
    return float(np.linalg.norm(values)), float(values @ np.random.RandomState(0).standard_normal(len(values)))
