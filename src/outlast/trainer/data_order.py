"""The version of the built-in trainer's sample order, which is part of a run's fingerprint."""

from importlib.metadata import version

import numpy as np
import xxhash

from outlast.trainer.corpus.sampler import MAX_SORTED_SEQUENCES, Samples
from outlast.utils.libraries import require_library


class _IndexCorpus:
    """A synthetic corpus whose sequences hold the corpus size and their own index."""

    def __init__(self, count: int) -> None:
        self._count = count

    def __len__(self) -> int:
        return self._count

    def __getitem__(self, index: int) -> np.ndarray:
        return np.array([self._count, index])


def data_order_hash() -> str:
    """Return a hash of the sample order that the installed shuffling library (grain) produces.

    It mixes two synthetic corpora and samples several epochs, to detect whether a new version changes the order.
    """
    samples = Samples([_IndexCorpus(MAX_SORTED_SEQUENCES + 4465), _IndexCorpus(100_003)], 1, [1.0, 2.0])
    positions = [position + epoch for epoch in (0, 10**5, 5 * 10**5) for position in range(16)]
    return xxhash.xxh3_64_hexdigest(np.stack([samples[position] for position in positions]).astype("<i8").tobytes())


REFERENCE_DATA_ORDER = ("0.2.18", "a6e8f76c6f356cbb")
"""A version of grain, the shuffling library, and the `data_order_hash` that it produces."""


def _equivalent_grain_version() -> str:
    require_library("grain", "the built-in trainer")
    known, order = REFERENCE_DATA_ORDER
    found = version("grain")
    return known if found == known or data_order_hash() == order else found


GRAIN = _equivalent_grain_version()
"""A grain version with the same data order as the installed one. Computed at import, before ranks are forked."""
