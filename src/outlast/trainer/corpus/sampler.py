"""The global sample order: a stateless mapping from sample index to tokens.

`grain` shuffles the sequences of the token store. The step number alone determines a run's position in its data.
"""

import functools
import sys
from functools import partial

import numpy as np
import xxhash

from outlast.core.events import HASH_BITS
from outlast.errors import DataError
from outlast.trainer.corpus.sequences import Sequences

MAX_SORTED_SEQUENCES = 1 << 16
"""Corpora with up to this many sequences are shuffled by sorting hashes instead of with grain."""
MAX_SEQUENCES = 1 << 32
"""grain shuffles 32-bit indices; beyond this limit it silently repeats some."""


class _HashShuffle:
    """An endless shuffle of a small corpus, in which each epoch is sorted by hashes of the sequence indices.

    grain takes up to 0.1 s per lookup in a small dataset.
    """

    def __init__(self, sequences: Sequences, seed: int) -> None:
        self._sequences = sequences
        self._order = functools.lru_cache(2)(partial(_hash_permutation, len(sequences), seed))

    def __len__(self) -> int:
        return sys.maxsize

    def __getitem__(self, index: int) -> np.ndarray:
        epoch, position = divmod(index, len(self._sequences))
        return self._sequences[self._order(epoch)[position]]


def _hash_permutation(count: int, seed: int, epoch: int) -> list[int]:
    def key(position: int) -> int:
        return xxhash.xxh3_64_intdigest(epoch.to_bytes(8, "little") + position.to_bytes(8, "little"), seed=seed)

    return sorted(range(count), key=key)


class Samples:
    """The endless sequence of training samples.

    An epoch visits each sequence of a corpus once, in an order derived from the seed and the epoch number. In a
    mixture, each corpus has independent epochs and is sampled in proportion to its weight. `samples[i]` depends only on
    the sequences, weights, seed and `i`, so every process gets the same sample regardless of access order.

    Args:
        parts: The sequences of each corpus.
        seed: Non-negative shuffle seed.
        weights: A positive weight for each corpus; only the ratios matter.

    Raises:
        DataError: A corpus has more sequences than grain can shuffle.
    """

    def __init__(self, parts: list[Sequences], seed: int, weights: list[float] | None = None) -> None:
        for part in parts:
            if len(part) > MAX_SEQUENCES:
                raise DataError(
                    f"corpus has {len(part):,} samples, but at most {MAX_SEQUENCES:,} can be shuffled; raise "
                    "training.seq_len"
                )
        # grain shuffles epoch e with seed + e, so adjacent seeds would give the same orders, one epoch apart.
        seeds = np.random.SeedSequence(seed).generate_state(len(parts)).tolist()
        if len(parts) == 1 and len(parts[0]) <= MAX_SORTED_SEQUENCES:
            self._order = _HashShuffle(parts[0], seeds[0])
            return
        from outlast.trainer.corpus.grain_shuffle import grain

        orders = [
            grain.MapDataset.source(_HashShuffle(part, part_seed))
            if len(part) <= MAX_SORTED_SEQUENCES
            else grain.MapDataset.source(part).shuffle(seed=part_seed).repeat(reseed_each_epoch=True)
            for part, part_seed in zip(parts, seeds, strict=True)
        ]
        self._order = orders[0] if len(orders) == 1 else grain.MapDataset.mix(orders, weights)

    def __getitem__(self, index: int) -> np.ndarray:
        """Return the sample at a non-negative index of the global order, `[seq_len + 1]` int64."""
        if index < 0:
            raise IndexError(f"sample index {index} is negative")
        sample = self._order[index]
        assert sample is not None  # grain's return type also covers pipelines that filter.
        return sample


def stack_samples(samples: Samples | list[np.ndarray], first: int, count: int) -> np.ndarray:
    """Stack `count` consecutive samples, starting at index `first`, into a `[count, seq_len + 1]` int64 array."""
    return np.stack([samples[i] for i in range(first, first + count)])


def hash_samples(batch: np.ndarray, first: int) -> int:
    """Return a checksum of a batch's samples and their positions in the global sample order.

    It is the modular sum of a 48-bit hash of each sample's index and bytes.

    The hash is additive, so it doesn't depend on how the samples are divided among processes.

    Args:
        batch: Samples, stacked along the first dimension.
        first: Index of the first sample in the global order.
    """
    hashes = (xxhash.xxh3_64_intdigest(sample.tobytes(), seed=first + i) for i, sample in enumerate(batch))
    return sum(h % 2**HASH_BITS for h in hashes) % 2**HASH_BITS


def microbatch_seed(samples: range, seed: int) -> int:
    """Return the RNG seed for training on a range of samples, derived from the run's seed."""
    return xxhash.xxh3_64_intdigest(samples.start.to_bytes(8, "little"), seed=seed)
