"""Stateless views of a corpus as indexable fixed-length sequences, in storage order."""

from array import array
from typing import Protocol

import numpy as np

from outlast.errors import DataError
from outlast.trainer.corpus import Corpus
from outlast.trainer.marks import LAST, is_target


class Sequences(Protocol):
    """Random access to fixed-length sequences, each `[seq_len + 1]` int64."""

    def __len__(self) -> int: ...

    def __getitem__(self, index: int) -> np.ndarray: ...


class TokenWindows:
    """A corpus split into consecutive windows of `seq_len` tokens, each followed by one more token as the last target.

    Tokens after the last complete window are never read.

    Args:
        corpus: An open corpus.
        seq_len: Number of predicted tokens per sequence.
        mark: Whether to mark the ends of documents (see `outlast.trainer.marks`).

    Raises:
        DataError: The corpus is shorter than one window, or `mark` is set and document boundaries are unknown.
    """

    def __init__(self, corpus: Corpus, seq_len: int, mark: bool = False) -> None:
        self._read = corpus.marked if mark else corpus.read
        self._count = (corpus.num_tokens - 1) // seq_len
        self._seq_len = seq_len
        if self._count < 1:
            raise DataError(
                f"corpus {corpus.path}: {corpus.num_tokens:,} tokens are fewer than one sample of "
                f"training.seq_len + 1 = {seq_len + 1:,}; prepare more text or lower training.seq_len"
            )
        self._read(0, 0)  # Fail now if document boundaries are unknown.

    def __len__(self) -> int:
        return self._count

    def __getitem__(self, index: int) -> np.ndarray:
        first = index * self._seq_len
        return self._read(first, first + self._seq_len + 1)


class PackedDocuments:
    """Complete documents packed in order into sequences, followed by padding that is excluded from the loss.

    A text longer than a sequence is split into pieces that overlap by one token, and the last piece shares its sequence
    with the following documents. A long fine-tuning example is truncated, and dropped if no target remains.

    Args:
        corpus: An open corpus.
        seq_len: Number of predicted tokens per sequence.

    Attributes:
        num_truncated: Number of fine-tuning examples that are longer than a sequence.
        num_dropped: Number of truncated examples that were dropped.

    Raises:
        DataError: Document boundaries are unknown, or every example was dropped.
    """

    def __init__(self, corpus: Corpus, seq_len: int) -> None:
        self._read = corpus.marked
        self._capacity = seq_len + 1
        self.num_truncated = self.num_dropped = 0
        ends = corpus.document_ends()
        starts = np.append(0, ends[:-1])
        # For a sequence that starts at each document, the first document that no longer fits. Vectorized, because there
        # may be millions of documents.
        fits = np.searchsorted(ends, starts + self._capacity, side="right")
        slices = array("q")
        first = doc = 0  # The next token and the index of its document.
        while doc < len(ends):
            at_doc_start = first == starts.item(doc)
            next_doc = (
                fits.item(doc) if at_doc_start else int(np.searchsorted(ends, first + self._capacity, side="right"))
            )
            if next_doc > doc:
                slices.extend((first, ends.item(next_doc - 1)))
                first = ends.item(next_doc - 1)
                doc = next_doc
            elif corpus.has_examples:
                truncated = first, first + self._capacity
                self.num_truncated += 1
                if is_target(corpus.marked(*truncated)[1:]).any():
                    slices.extend(truncated)
                else:
                    self.num_dropped += 1
                first, doc = ends.item(doc), doc + 1
            else:
                slices.extend((first, first + self._capacity))
                first += seq_len
        if not slices:
            raise DataError(
                f"corpus {corpus.path}: no completion begins within training.seq_len = {seq_len} tokens, so there is "
                "nothing to train on; raise training.seq_len"
            )
        self._slices = np.array(slices).reshape(-1, 2)
        self._padding = ~(LAST | max(corpus.manifest.end_of_text, 0))

    def __len__(self) -> int:
        return len(self._slices)

    def __getitem__(self, index: int) -> np.ndarray:
        ids = self._read(*self._slices[index].tolist())
        return np.pad(ids, (0, self._capacity - len(ids)), constant_values=self._padding)


class RemainingSequences:
    """A view of a corpus's sequences without some of them, such as those held out for validation.

    Args:
        sequences: The underlying sequences.
        excluded: Ascending indices to exclude, `[n]`.
    """

    def __init__(self, sequences: Sequences, excluded: np.ndarray) -> None:
        self._sequences = sequences
        self._kept_before = excluded - np.arange(len(excluded))  # Number of kept sequences before each excluded one.

    def __len__(self) -> int:
        return len(self._sequences) - len(self._kept_before)

    def __getitem__(self, index: int) -> np.ndarray:
        return self._sequences[index + int(np.searchsorted(self._kept_before, index, side="right"))]


def evenly_spaced(count: int, wanted: int) -> np.ndarray:
    """Return up to `wanted` ascending indices that are evenly spaced over `range(count)`."""
    wanted = min(count, wanted)
    return (2 * np.arange(wanted) + 1) * count // (2 * max(wanted, 1))


def apportion(wanted: int, weights: list[float]) -> list[int]:
    """Split `wanted` into integers proportional to `weights`, each less than 1 away from its exact share."""
    total = sum(weights)
    ends = [round(wanted * sum(weights[: i + 1]) / total) for i in range(len(weights))]
    return [end - start for start, end in zip([0, *ends], ends, strict=False)]
