"""Marked token ids: one integer that encodes a token, whether it is a loss target, and whether it ends a document.

`~value` is the same token, excluded from the loss. The `LAST` bit is set on a document's last token. One int64 tensor
therefore carries everything, plain ids keep their meaning, and sample hashes cover the marks. The functions work on
Python integers, int64 numpy arrays and int64 torch tensors.
"""

from typing import Any

LAST = 1 << 30
"""Flag bit for the last token of a document; larger than any token id."""


def token[T: Any](marked: T) -> T:
    """Return plain token ids, by removing the loss and end-of-document flags that are encoded in `marked`."""
    return (marked ^ (marked >> 63)) & (LAST - 1)


def as_non_target[T: Any](marked: T) -> T:
    """Return the given token ids, all flagged as excluded from the loss."""
    return marked ^ ~(marked >> 63)


def is_target[T: Any](marked: T) -> T:
    """Return whether each token is a target of the loss."""
    return marked >= 0


def is_last[T: Any](marked: T) -> T:
    """Return 1 for each token that ends a document, otherwise 0."""
    return ((marked ^ (marked >> 63)) >> 30) & 1
