"""Tokenization of source documents into `tokens.bin`, with progress reporting."""

import contextlib
import dataclasses
import itertools
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

import numpy as np

from outlast.errors import DataError
from outlast.trainer.corpus import token_store
from outlast.trainer.corpus.readers.row_schemas import Example, piece_texts
from outlast.trainer.corpus.readers.sources import PIECE_CHARS, Sources
from outlast.trainer.corpus.sft import ExampleEncoder
from outlast.trainer.corpus.token_store import Manifest
from outlast.trainer.corpus.tokenizer.vocabulary import Vocabulary, encode_documents
from outlast.trainer.marks import is_last
from outlast.utils.messages.log import STDERR, logger

_LOG_INTERVAL_S = 5.0
_MAX_LISTED_FILES = 3
"""Maximum number of files listed in a log line."""


def write_tokens(directory: Path, reader: Sources, vocabulary: Vocabulary, encoder: ExampleEncoder) -> Manifest:
    """Tokenize all documents of a reader into `tokens.bin`.

    Args:
        directory: The output directory.
        reader: Yields the source documents.
        vocabulary: Encodes plain text.
        encoder: Encodes fine-tuning examples.

    Returns:
        The manifest, which the caller must write.

    Raises:
        DataError: The sources are unusable or contain no text.
    """
    num_documents = num_bytes = 0
    batches = _batches(reader.pieces())
    first = next(batches, [])
    has_examples = bool(first) and isinstance(first[0], Example)
    dtype = token_store.MARKED_DTYPE if has_examples else token_store.dtype_for(vocabulary.vocab_size)
    at_doc_start = True
    with token_store.TokenWriter(directory, dtype) as writer, _progress(reader) as show_progress:
        for batch in itertools.chain([first] if first else [], batches):
            texts = [piece for piece in batch if not isinstance(piece, Example)]
            ids = iter(encode_documents(vocabulary, texts, at_doc_start))
            at_doc_start = batch[-1] is None
            parts = (encoder.encode(piece) if isinstance(piece, Example) else next(ids) for piece in batch)
            written = np.concatenate(list(parts))
            writer.write(written)
            examples = int(is_last(written.astype(np.int64)).sum()) if has_examples else 0
            num_documents += examples or sum(piece is None for piece in batch)
            num_bytes += sum(len(text.encode()) for piece in batch for text in piece_texts(piece))
            show_progress(writer.num_tokens)
        blocks = writer.finish()
    for note, files in reader.notes.items():
        more = f" and {len(files) - _MAX_LISTED_FILES:,} more" if len(files) > _MAX_LISTED_FILES else ""
        log_note(f"{', '.join(map(str, files[:_MAX_LISTED_FILES]))}{more}: {note}")
    for reason, count in reader.skipped_rows.items():
        log_note(f"skipped rows: {count:,} {reason}")
    if not num_bytes:
        reason = "all rows were skipped" if reader.skipped_rows else "it is empty"
        reason = f"{reader.num_skipped:,} files aren't UTF-8 text" if reader.num_skipped else reason
        raise DataError(f"no text in {', '.join(reader.names)} ({reason}): can't prepare a corpus; use other sources")
    manifest = Manifest(
        format_version=token_store.VERSION,
        sources=reader.names,
        tokenizer=vocabulary.name,
        tokenizer_sha256=vocabulary.sha256,
        vocab_size=vocabulary.vocab_size,
        end_of_text=-1 if vocabulary.end_of_text is None else vocabulary.end_of_text,
        dtype=dtype,
        num_tokens=writer.num_tokens,
        num_documents=num_documents,
        num_bytes=num_bytes,
        num_skipped=reader.num_skipped,
        block_bytes=writer.block_bytes,
        blocks=blocks,
        hash="",
        start_of_text=list(vocabulary.start_of_text),
        stops=encoder.stops,
        chat_date=encoder.chat_template.date if encoder.chat_template else "",
    )
    return dataclasses.replace(manifest, hash=manifest.content_hash())


def _batches(pieces: Iterable[str | Example | None]) -> Iterator[list[str | Example | None]]:
    """Group texts and examples into batches of at least `PIECE_CHARS` characters, for parallel tokenization."""
    batch: list[str | Example | None] = []
    chars = 0
    for piece in pieces:
        batch.append(piece)
        chars += sum(map(len, piece_texts(piece))) + 1
        if chars >= PIECE_CHARS:
            yield batch
            batch = []
            chars = 0
    if batch:
        yield batch


@contextlib.contextmanager
def _progress(reader: Sources) -> Iterator[Callable[[int], None]]:
    """Yield a callback that reports progress on stderr: a bar on a terminal, otherwise a line every few seconds."""
    total = reader.total_bytes()
    if not sys.stderr.isatty():
        last = time.monotonic()

        def show(num_tokens: int) -> None:
            nonlocal last
            if time.monotonic() >= last + _LOG_INTERVAL_S:
                last = time.monotonic()
                log_note(f"read {reader.done_bytes / 1e6:,.0f} of {total / 1e6:,.0f} MB, {num_tokens:,} tokens")

        yield show
        return
    from rich.console import Console
    from rich.progress import BarColumn, DownloadColumn, Progress, TextColumn, TimeRemainingColumn

    columns = BarColumn(), DownloadColumn(), TextColumn("{task.fields[tokens]:,} tokens"), TimeRemainingColumn()
    with Progress(*columns, console=Console(stderr=True), transient=True) as bar:
        task = bar.add_task("", total=total, tokens=0)
        yield lambda num_tokens: bar.update(task, completed=reader.done_bytes, tokens=num_tokens)


def log_note(line: str) -> None:
    """Log a progress note or warning on stderr."""
    logger.info(f"outlast: {line}", extra=STDERR)
