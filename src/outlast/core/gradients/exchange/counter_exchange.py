"""The small message that precedes a step's gradient: each group's step counters, and what its peers must know of it.

Some of its values have to be summed over the groups, and of others every group's own must arrive. To need only one
all-reduce, the latter travel in a table with a row for each group. A group fills its own row and leaves the others
zero, so the sum of the messages contains all rows.

The message is a flat array of int64 *words*, with these sections:

    microbatches | table | summed words | chunk times | seal

A row of the table is:

    own words | is_complete | layouts, peaks, limits, has_microbatches (int16, four in a word)

`reduction.py` decides when the message is sent.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
import torch
import xxhash

from outlast.core.gradients.exchange.interface import Exchange
from outlast.core.gradients.exchange.microbatch_stats import COUNT, StepCounters
from outlast.core.gradients.numerics.fixed_point_ranges import Exponents

Words = np.ndarray[Any, np.dtype[np.int64]]

_INT16_PER_WORD = 4


@dataclass(frozen=True)
class CounterMessage:
    """What one group sends. Each array has the same shape on all groups.

    Attributes:
        counters: The counters of its microbatches.
        limits: Its fixed-point range of each parameter.
        seal: Its hash of the attempt.
        own_words: Words that every group receives as they are.
        summed_words: Words that are added to those of the other groups.
        is_complete: Whether it has finished its microbatches.
        chunk_times: If it hasn't, how late its backward pass completes each chunk of the gradient. Otherwise zeros.
    """

    counters: StepCounters
    limits: Exponents
    seal: int
    own_words: Words
    summed_words: Words
    is_complete: bool
    chunk_times: Words


@dataclass(frozen=True)
class GatheredCounters:
    """The messages of all groups, combined. Every group gets the same.

    Attributes:
        counters: The counters of all microbatches.
        limits: The fixed-point ranges of each group that has microbatches.
        seal: The sum of the groups' seals.
        rows: Each group's `own_words`.
        summed_words: The sum of their `summed_words`.
        is_complete: Whether all groups had finished their microbatches.
        chunk_order: The chunks, in the order in which the backward passes complete them.
        stamp: A positive hash that identifies this all-reduce. The gradient's chunks repeat it.
    """

    counters: StepCounters
    limits: Sequence[Exponents]
    seal: int
    rows: Words
    summed_words: Words
    is_complete: bool
    chunk_order: Sequence[int]
    stamp: int


def start_gather(exchange: Exchange, message: CounterMessage) -> Callable[[], GatheredCounters]:
    """Start all-reducing a message. Return a function that waits for the result. All groups call this together."""
    row = _encode_row(message)
    table = np.zeros((exchange.size, len(row)), np.int64)
    table[exchange.rank] = row
    seal = np.array([message.seal])
    sections = [message.counters.slots, table, message.summed_words, message.chunk_times, seal]
    words = np.concatenate([section.ravel() for section in sections])
    wait = exchange.start_add(torch.from_numpy(words))

    def finish() -> GatheredCounters:
        wait()
        slots, filled_table, summed_words, chunk_times, seal_sum = split_like(words, sections)
        groups = _decode_table(filled_table, len(message.own_words), len(message.limits))
        return GatheredCounters(
            counters=StepCounters(slots, groups.layouts.max(0), groups.peaks.max(0)),
            limits=list(groups.limits[groups.has_microbatches]),
            seal=int(seal_sum[0]),
            rows=groups.own_words,
            summed_words=summed_words,
            is_complete=bool(groups.is_complete.all()),
            chunk_order=chunk_times.argsort(kind="stable").tolist(),
            stamp=1 + (xxhash.xxh3_64_intdigest(words.data) >> 2),  # a chunk's number can be added within int64
        )

    return finish


def split_like(words: Words, sections: Sequence[np.ndarray]) -> list[Words]:
    """Return consecutive views of flat words, with the shapes of the arrays from which they were concatenated."""
    views = list[Words]()
    start = 0
    for section in sections:
        end = start + section.size
        views.append(words[start:end].reshape(section.shape))
        start = end
    return views


class _Table(NamedTuple):
    """The fields of the table. The first dimension of each is the group."""

    own_words: Words
    is_complete: Words
    layouts: Exponents
    peaks: Exponents
    limits: Exponents
    has_microbatches: np.ndarray[Any, np.dtype[np.bool_]]


def _encode_row(message: CounterMessage) -> Words:
    """Return a group's row of the table."""
    counters = message.counters
    has_microbatches = counters.slots[:, COUNT].any()
    values = np.concatenate((counters.layouts, counters.peaks, message.limits, [has_microbatches]))
    num_words = math.ceil(len(values) / _INT16_PER_WORD)
    packed = np.zeros(num_words * _INT16_PER_WORD, np.int16)
    packed[: len(values)] = values
    return np.concatenate((message.own_words, [message.is_complete], packed.view(np.int64)))


def _decode_table(table: Words, num_own_words: int, num_params: int) -> _Table:
    """Return the fields of rows that `_encode_row` has made."""
    packed = table[:, num_own_words + 1 :].view(np.int16)
    return _Table(
        own_words=table[:, :num_own_words],
        is_complete=table[:, num_own_words],
        layouts=packed[:, :num_params],
        peaks=packed[:, num_params : 2 * num_params],
        limits=packed[:, 2 * num_params : 3 * num_params],
        has_microbatches=packed[:, 3 * num_params] > 0,
    )
