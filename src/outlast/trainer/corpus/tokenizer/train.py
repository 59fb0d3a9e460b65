"""Training of a tokenizer on the sources of a corpus."""

import itertools
import json

from outlast.trainer.corpus.readers.row_schemas import piece_texts
from outlast.trainer.corpus.readers.sources import Sources
from outlast.trainer.corpus.token_writer import log_note
from outlast.trainer.corpus.tokenizer.vocabulary import train_tokenizer

_TOKENIZER_BYTES = 1 << 30
"""Larger sources are subsampled to about this size: more text changes few tokens and takes hours."""


def train_on_sources(reader: Sources, vocab_size: int) -> bytes:
    """Train a tokenizer on a reader's text, and warn if it has fewer tokens than requested.

    See `train_tokenizer` for the return value and errors.
    """
    stride = -(-reader.total_bytes() // _TOKENIZER_BYTES) or 1
    pieces = itertools.islice(filter(None, reader.pieces()), 0, None, stride)
    content = train_tokenizer((text for piece in pieces for text in piece_texts(piece)), vocab_size)
    actual_size = len(json.loads(content)["model"]["vocab"])
    if actual_size < vocab_size:
        log_note(
            f"the tokenizer has {actual_size:,} tokens, not {vocab_size:,}: every pair that occurs twice in the text "
            "is already merged; use more text for a larger vocabulary"
        )
    return content
