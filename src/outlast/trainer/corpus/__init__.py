"""Corpora (datasets tokenized once into a memory-mapped file), and the `outlast prepare` command that creates them."""

import datetime
import functools
import hashlib
import itertools
import json
import os
from collections.abc import Iterable, Sequence
from pathlib import Path

import numpy as np

from outlast.config import is_folder
from outlast.errors import ConfigError, DataError
from outlast.trainer.config import Data
from outlast.trainer.corpus import token_store
from outlast.trainer.corpus.chat_template import DEFAULT_DATE
from outlast.trainer.corpus.readers.row_schemas import piece_texts
from outlast.trainer.corpus.readers.sources import Sources, stdlib_cache_key, stdlib_name
from outlast.trainer.corpus.remote_cache import cache_dir, local_corpus_dir, prepare_remote
from outlast.trainer.corpus.sft import ExampleEncoder
from outlast.trainer.corpus.token_store import Manifest
from outlast.trainer.corpus.token_writer import log_note, write_tokens
from outlast.trainer.corpus.tokenizer.load import TokenizerFile, load_tokenizer
from outlast.trainer.corpus.tokenizer.special_tokens import CHAT_FILES
from outlast.trainer.corpus.tokenizer.vocabulary import (
    ByteVocabulary,
    HFVocabulary,
    Vocabulary,
    byte_tokenizer,
    read_tokenizer,
    train_tokenizer,
)
from outlast.trainer.marks import LAST, is_last
from outlast.utils.files import bounded_json
from outlast.utils.files.atomic_fs import staging_dir
from outlast.utils.messages.cli_args import Parser

_SCAN_TOKENS = 1 << 22
"""Number of tokens scanned at a time when locating document boundaries."""
_TOKENIZER_BYTES = 1 << 30
"""Larger sources are subsampled to about this size: more text changes few tokens and takes hours."""


class Corpus:
    """A tokenized dataset on disk, validated and memory-mapped for reading.

    Args:
        path: A directory created by `prepare`.

    Attributes:
        path: The corpus directory.
        manifest: The contents of `manifest.json`.
        tokens: All token ids, memory-mapped and read-only; `[num_tokens]`, uint16 or uint32 (int32 for marked ids).

    Raises:
        DataError: The store is missing, altered, truncated or empty, or has an unsupported format version.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.manifest = token_store.read_manifest(path)
        self.tokens = token_store.open_tokens(path, self.manifest)
        if self.manifest.tokenizer_sha256 != ByteVocabulary.sha256:
            self._check_tokenizer()

    @property
    def vocab_size(self) -> int:
        """The highest token id plus one."""
        return self.manifest.vocab_size

    @property
    def hash(self) -> str:
        """Hex digest of the corpus's token ids and tokenizer; independent of where the corpus was prepared."""
        return self.manifest.hash

    @property
    def tokenizer_hash(self) -> str:
        """Hex SHA-256 of the vocabulary; for a Hugging Face tokenizer, that of its file."""
        return self.manifest.tokenizer_sha256

    @property
    def start_of_text(self) -> list[int]:
        """The BOS ids that precede each document; empty if the tokenizer adds none."""
        return self.manifest.start_of_text

    @property
    def end_of_text(self) -> int | None:
        """The EOS id that follows each document, or None if the vocabulary has none."""
        return self.manifest.end_of_text if self.manifest.end_of_text >= 0 else None

    @property
    def num_tokens(self) -> int:
        """Number of tokens in the corpus, including EOS tokens."""
        return self.manifest.num_tokens

    @property
    def has_examples(self) -> bool:
        """Whether the corpus holds fine-tuning examples, in which only the completions count toward the loss."""
        return self.manifest.dtype == token_store.MARKED_DTYPE

    def read(self, first: int, stop: int) -> np.ndarray:
        """Return the corpus's token ids at positions `[first, stop)`, as int64."""
        return np.array(self.tokens[first:stop], np.int64)

    def marked(self, first: int, stop: int) -> np.ndarray:
        """Return the token ids at positions `[first, stop)`, with a flag bit set on each document's last token.

        See `outlast.trainer.marks` for the encoding.

        Raises:
            DataError: The tokenizer has no EOS token, so document boundaries are unknown.
        """
        ids = self.read(first, stop)
        return ids if self.has_examples else np.where(ids == self._end_of_text(), ids | LAST, ids)

    def document_ends(self) -> np.ndarray:
        """Return the offset after each document's last token, as ascending int64. Scans the entire store.

        Raises:
            DataError: The tokenizer has no EOS token, so document boundaries are unknown.
        """
        ends = []
        for first in range(0, self.num_tokens, _SCAN_TOKENS):
            if self.has_examples:
                last = is_last(self.marked(first, first + _SCAN_TOKENS))
            else:  # Avoid converting to int64: there may be billions of tokens, scanned at every start.
                last = self.tokens[first : first + _SCAN_TOKENS] == self._end_of_text()
            ends.append(np.flatnonzero(last) + first + 1)
        return np.concatenate(ends)

    def _end_of_text(self) -> int:
        if self.manifest.end_of_text < 0:
            raise DataError(
                f"corpus {self.path}: tokenizer {self.manifest.tokenizer} has no EOS token, so document boundaries "
                f"are unknown; set eos_token in its {CHAT_FILES[0]}, or disable data.document_mask and "
                "data.whole_documents"
            )
        return self.manifest.end_of_text

    def encode(self, text: str) -> list[int]:
        """Tokenize a text without adding special tokens."""
        return self._vocabulary.encode([text])[0].tolist()

    def begin(self, text: str) -> list[int]:
        """Tokenize a prompt as the start of a document, prepending the BOS ids unless they are already present."""
        ids = self.encode(text)
        start = self.start_of_text
        return ids if ids[: len(start)] == start else [*start, *ids]

    def decode(self, ids: Iterable[int]) -> str:
        """Convert token ids to text, skipping special tokens and ids outside the vocabulary."""
        return self._vocabulary.decode(ids)

    @functools.cached_property
    def stops(self) -> list[int]:
        """Token ids that stop generation: the EOS id and a chat model's end-of-turn ids."""
        if self.manifest.stops:
            return self.manifest.stops
        ids = [] if self.end_of_text is None else [self.end_of_text]
        file = self.path / CHAT_FILES[0]
        if file.is_file():
            try:
                eos_token = bounded_json.load(file).get("eos_token")
            except (ValueError, AttributeError) as e:
                raise DataError(
                    f"corpus {self.path}: {file.name} can't be read ({e}); prepare the corpus again"
                ) from None
            encoded = self.encode(eos_token["content"] if isinstance(eos_token, dict) else eos_token or "")
            ids += [i for i in encoded if len(encoded) == 1 and i not in ids]
        return ids

    @functools.cached_property
    def _vocabulary(self) -> Vocabulary:
        if self.tokenizer_hash == ByteVocabulary.sha256:
            return ByteVocabulary()
        file = self.path / token_store.TOKENIZER
        return HFVocabulary(read_tokenizer(file), file)

    def _check_tokenizer(self) -> None:
        found = hashlib.sha256(read_tokenizer(self.path / token_store.TOKENIZER)).hexdigest()
        if found != self.tokenizer_hash:
            raise DataError(
                f"corpus {self.path}: {token_store.TOKENIZER} was altered: sha256 {found[:12]}, expected "
                f"{self.tokenizer_hash[:12]}; restore the file or prepare the corpus again"
            )


def corpus_tokenizer(corpus: Corpus) -> TokenizerFile:
    """Load the tokenizer with which a corpus was prepared."""
    if corpus.tokenizer_hash == ByteVocabulary.sha256:
        return TokenizerFile(byte_tokenizer(), corpus.path, None)
    return load_tokenizer(corpus.path)


def is_same_tokenizer(corpus: Corpus, tokenizer: TokenizerFile) -> bool:
    """Return whether a tokenizer produces the same ids as a corpus's tokenizer, regardless of serialization.

    Raises:
        DataError: A tokenizer can't be read.
    """
    if corpus.tokenizer_hash in tokenizer.hashes():
        return True  # Avoids parsing megabytes of vocabulary.
    return corpus_tokenizer(corpus).vocabulary().encoding_rules() == tokenizer.vocabulary().encoding_rules()


def open_corpus(data: Data) -> Corpus:
    """Open the corpus that a config names (the first of a mixture), or the default corpus if it names none.

    Raises:
        DataError: The corpus is unusable or wasn't prepared with `data.tokenizer`.
        StorageError: The default corpus couldn't be written to its cache.
    """
    path = next(iter(data.weights()))
    corpus = Corpus(local_corpus_dir(path)) if path else default_corpus()
    if data.tokenizer:
        configured = load_tokenizer(data.tokenizer)
        if not is_same_tokenizer(corpus, configured):
            file = configured.file
            sha256 = hashlib.sha256(configured.content).hexdigest()
            raise DataError(
                f"corpus {corpus.path}: prepared with tokenizer {corpus.manifest.tokenizer} (sha256 "
                f"{corpus.tokenizer_hash[:12]}), but data.tokenizer is {file} (sha256 {sha256[:12]}); prepare a corpus "
                "with --tokenizer, or unset data.tokenizer"
            )
    return corpus


def default_corpus(cache: Path | None = None) -> Corpus:
    """Open the default corpus, the byte-tokenized source of the local Python standard library, prepared on first use.

    Args:
        cache: The cache directory. Defaults to `$OUTLAST_CACHE`, `$XDG_CACHE_HOME/outlast` or `~/.cache/outlast`.

    Raises:
        DataError: The standard library has no source files, or the cache isn't writable.
        StorageError: The disk is full or failing.
    """
    directory = (cache or cache_dir()).absolute() / f"stdlib-bytes{token_store.VERSION}-{stdlib_cache_key()}"
    tries = 3
    while True:
        inode = token_store.inode(directory)
        if inode is None:
            log_note(f"preparing {stdlib_name()} in {directory} (first use only)")
            prepare([], directory)
        try:
            return Corpus(directory)
        except DataError as e:
            tries -= 1
            if not tries:
                raise
            log_note(f"{str(e).split('; ')[0]}: rebuilding the cached corpus")
            token_store.discard(directory, inode)


# --- Preparing -------------------------------------------------------------------------------------


def prepare(
    sources: Sequence[str | Path],
    out: str | Path,
    tokenizer: str | Path | None = None,
    vocab_size: int | None = None,
    column: str = "",
    split: str = "train",
    encoding: str = "",
    date: str = DEFAULT_DATE,
) -> Manifest:
    """Tokenize source files into a corpus directory (a token store), with BOS and EOS ids around each document.

    Fine-tuning examples are stored as marked ids (see `outlast.trainer.marks`).

    The store is created atomically. An existing store is kept if it is identical and is never replaced, so processes
    that prepare the same corpus concurrently all succeed.

    Args:
        sources: Files and directories (see `Sources`). If empty, the source of the Python standard library.
        out: The directory to create, or a URL such as `s3://bucket/corpus`. It must be absent or empty, or hold the
            same corpus.
        tokenizer: A Hugging Face tokenizers JSON, or a tokenizer or model directory. If None, bytes are the tokens.
        vocab_size: If given instead of `tokenizer`, a tokenizer of this size is trained on the sources.
        column: See `Sources`.
        split: See `Sources`.
        encoding: See `Sources`.
        date: The date that chat templates see as today, `YYYY-MM-DD`.

    Raises:
        DataError: The sources, the tokenizer, `vocab_size` or `out` can't be used.
        StorageError: The disk is full or failing.
    """
    if not is_folder(str(out)):
        return prepare_remote(
            str(out), lambda staging: prepare(sources, staging, tokenizer, vocab_size, column, split, encoding, date)
        )
    out = Path(out).expanduser().resolve()
    reader = Sources(sources, out, column, split, encoding)
    tokenizer_file = None
    vocabulary = ByteVocabulary()
    try:
        if tokenizer is not None:
            tokenizer_file = load_tokenizer(tokenizer)
            vocabulary = tokenizer_file.vocabulary()
        elif vocab_size is not None:
            _check_output_dir(out, reader.names, None)
            content = train_on_sources(Sources(sources, out, column, split, encoding), vocab_size)
            tokenizer_file = TokenizerFile(content, out / token_store.TOKENIZER, None)
            vocabulary = tokenizer_file.vocabulary()
        _check_output_dir(out, reader.names, vocabulary)
        with staging_dir(out) as directory:
            if tokenizer_file is not None:
                tokenizer_file.write(directory)
            encoder = ExampleEncoder(
                vocabulary, directory if tokenizer_file and tokenizer_file.directory else None, date
            )
            manifest = write_tokens(directory, reader, vocabulary, encoder)
            token_store.write_manifest(directory, manifest)
            _log_warnings(manifest, encoder)
            if not token_store.install(directory, out):
                manifest = _reuse_existing(Corpus(out), manifest)
    except OSError as e:
        raise token_store.write_error(out, e) from None
    return manifest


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


def _log_warnings(manifest: Manifest, encoder: ExampleEncoder) -> None:
    """Log warnings about properties of a new corpus that the user might not expect."""
    if manifest.end_of_text < 0 and manifest.num_documents > 1:
        log_note(
            f"tokenizer {manifest.tokenizer} has no EOS token, so {manifest.num_documents:,} documents are "
            f"concatenated without a separator; set eos_token in its {CHAT_FILES[0]} and prepare the corpus again"
        )
    if encoder.chat_template and encoder.chat_template.adaptation:
        log_note(f"some chats were adapted to fit the chat template: {encoder.chat_template.adaptation}")
    if encoder.chat_template and not encoder.answers_end_with_special_token():
        log_note(
            "the chat template ends answers without a special token, so a model won't learn where to stop; append "
            f"{{{{ eos_token }}}} to answers in the template, and set eos_token in {CHAT_FILES[0]}"
        )


def _reuse_existing(existing: Corpus, new: Manifest) -> Manifest:
    """Check that the corpus already in the output directory matches the new one, and return the manifest to report.

    Raises:
        DataError: The existing corpus is a different one.
    """
    old = existing.manifest
    if old.hash == new.hash:
        return new
    if old.num_bytes == new.num_bytes and token_store.is_legacy_store(existing.path):
        log_note(
            f"corpus {existing.path} was prepared by an earlier version of outlast, with different BOS/EOS tokens; "
            "keeping it unchanged"
        )
        return old
    raise DataError(f"corpus {existing.path}: a different corpus already exists; remove it or choose another directory")


def _check_output_dir(out: Path, names: list[str], vocabulary: Vocabulary | None) -> None:
    """Check before tokenizing that the output directory is absent, empty or seems to hold the same corpus.

    `vocabulary` is None if the tokenizer is yet to be trained.
    """
    if out.is_dir() and any(out.iterdir()):
        if not (out / token_store.MANIFEST).exists():
            raise DataError(f"{out} isn't empty and isn't a corpus; it won't be overwritten: choose another directory")
        existing = Corpus(out).manifest
        sha256 = vocabulary.sha256 if vocabulary else existing.tokenizer_sha256
        if (existing.sources, existing.tokenizer_sha256) != (names, sha256):
            raise DataError(
                f"corpus {out}: a different corpus already exists, prepared from {', '.join(existing.sources)} with "
                f"tokenizer {existing.tokenizer}; remove it or choose another directory"
            )
    elif out.exists() and not out.is_dir():
        raise DataError(f"{out} is a file; choose a directory for the corpus")
    elif os.path.ismount(out):
        raise DataError(f"{out} is a mount point, so it can't be replaced atomically; choose a directory inside it")


# --- Command ---------------------------------------------------------------------------------------


def prepare_command(args: Sequence[str]) -> int:
    """Run `outlast prepare --out DIR [SOURCES…] [--tokenizer FILE | --vocab-size N]` and return the exit code.

    Raises:
        UserError: See `prepare`. Invalid arguments raise `ConfigError`.
    """
    parser = Parser(
        prog="outlast prepare",
        description=(
            "Tokenize text into a corpus directory for `outlast train --data.path=DIR`. The directory is created "
            "atomically."
        ),
    )
    parser.add_argument(
        "sources",
        nargs="*",
        metavar="SOURCES",
        help='text files; JSON, CSV, Parquet or Arrow files whose rows have "text", "prompt" and "completion", or '
        '"messages" (optionally compressed); directories of such files; Hugging Face dataset directories; default: '
        "the source of the local Python standard library",
    )
    parser.add_argument(
        "--out",
        required=True,
        metavar="DIR",
        help="directory or s3:// URL in which to create the corpus; nothing is overwritten",
    )
    tokenizer_options = parser.add_mutually_exclusive_group()
    tokenizer_options.add_argument(
        "--tokenizer",
        metavar="FILE",
        help="a Hugging Face tokenizers JSON, a tokenizer or model directory, or a model's Hub name, copied into DIR; "
        "chat data needs its chat template; default: byte-level tokens, with a vocabulary of 257",
    )
    tokenizer_options.add_argument(
        "--vocab-size",
        type=int,
        metavar="N",
        help="train a byte-level BPE tokenizer with N tokens on the sources, saved as DIR/tokenizer.json",
    )
    parser.add_argument(
        "--column",
        default="",
        metavar="NAME",
        help="dataset column that holds the text, or a prompt and an answer column as PROMPT,ANSWER",
    )
    parser.add_argument(
        "--split", default="train", metavar="NAME", help="split to read from dataset directories; default: train"
    )
    parser.add_argument(
        "--encoding",
        default="",
        metavar="NAME",
        help="text encoding of source files that aren't UTF-8, such as cp1252 or utf-16",
    )
    parser.add_argument(
        "--date",
        default=DEFAULT_DATE,
        metavar="YYYY-MM-DD",
        help=f"date that chat templates use as today; default: {DEFAULT_DATE}",
    )
    options = parser.parse_args(args)
    try:
        datetime.date.fromisoformat(options.date)
    except ValueError:
        raise ConfigError(f"outlast prepare: --date {options.date!r}: expected a date such as {DEFAULT_DATE}") from None
    manifest = prepare(**vars(options))
    skipped = f"; {manifest.num_skipped:,} files skipped: not UTF-8 text" if manifest.num_skipped else ""
    print(
        f"{manifest.num_tokens:,} tokens, {manifest.num_documents:,} documents, {manifest.num_bytes:,} bytes, "
        f"tokenizer {manifest.tokenizer} (vocabulary {manifest.vocab_size:,}) in {options.out}{skipped}"
    )
    return 0
