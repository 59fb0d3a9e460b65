"""Construction of a run's training samples and validation set from its config. Imports no torch."""

from dataclasses import dataclass
from typing import Any

import numpy as np

from outlast.config import DEFAULT_TRAINER
from outlast.config.validation import changed_fields
from outlast.errors import DataError
from outlast.trainer.config import Config, Data
from outlast.trainer.corpus import Corpus, corpus_tokenizer, is_same_tokenizer, open_corpus
from outlast.trainer.corpus.sampler import Samples
from outlast.trainer.corpus.sequences import (
    PackedDocuments,
    RemainingSequences,
    Sequences,
    TokenWindows,
    apportion,
    evenly_spaced,
)
from outlast.trainer.corpus.tokenizer.hf_format import check_pretrained_tokenizer

_USUAL_EPOCHS = 4
_TOO_MANY_EPOCHS = 20


@dataclass(frozen=True)
class RunData:
    """The training and validation data of a run."""

    corpus: Corpus
    """The first corpus, which defines the vocabulary."""
    samples: Samples
    validation: list[np.ndarray]
    """Held-out sequences in the same format as the samples; empty if validation is disabled."""
    metadata: dict[str, Any]
    """Hashes and counts that identify the training data. They must match on resume, like the config's settings."""
    notes: list[str]
    """Warnings to show to the user."""
    epochs: float = 0.0
    """Number of passes that the run makes over its corpus; for a mixture, the maximum over the corpora."""


def open_data(config: Config) -> RunData:
    """Open and validate all corpora that a config names.

    Raises:
        DataError: A corpus is unusable, or incompatible with the others.
        StorageError: The default corpus couldn't be written to its cache.
    """
    data_config = config.data
    val_config = config.validation
    notes: list[str] = []
    weights = list(data_config.weights().values())
    corpora = [open_corpus(Data(path=path, tokenizer=data_config.tokenizer)) for path in data_config.weights()]
    parts = [_make_sequences(corpus, config, notes) for corpus in corpora]
    validation: list[np.ndarray] = []
    if val_config.enable and val_config.path:
        corpora.append(open_corpus(Data(path=val_config.path)))
        sequences = _make_sequences(corpora[-1], config, notes)
        validation = [sequences[i] for i in evenly_spaced(len(sequences), val_config.samples).tolist()]
    _check_same_tokenizer(corpora)
    _check_no_duplicates(corpora[: len(parts)])
    if corpora[-1].hash in {corpus.hash for corpus in corpora[:-1]}:
        notes.append(
            f"validation.path = {val_config.path!r} contains the training text, so its loss doesn't measure "
            "generalization; use a corpus of held-out text"
        )
    overrides = [f"{f.name} = {value!r}" for f, value in changed_fields(val_config)]
    if overrides and not val_config.enable:
        notes.append(
            f"[validation] sets {', '.join(overrides)}, which has no effect: validation.enable is false; set it to "
            "true to run validation"
        )
    held_out = val_config.samples if val_config.enable and not val_config.path else 0
    for number, count in enumerate(apportion(held_out, weights)):
        sequences = parts[number]
        if 2 * count > len(sequences):
            raise DataError(
                f"corpus {corpora[number].path}: validation.samples = {val_config.samples} holds out {count} of its "
                f"{len(sequences)} samples: expected at most half; lower validation.samples, prepare more text, or "
                "set validation.path to another corpus"
            )
        indices = evenly_spaced(len(sequences), count)
        validation += [sequences[i] for i in indices.tolist()]
        parts[number] = RemainingSequences(sequences, indices)
    epochs = count_epochs(config, [len(part) for part in parts], weights)
    hashes = [corpus.hash for corpus in corpora[: len(parts)]]
    mixed = " ".join(f"{weight!r}*{hash_}" for weight, hash_ in zip(weights, hashes, strict=True))
    return RunData(
        corpus=corpora[0],
        samples=Samples(parts, config.training.seed, weights),
        validation=validation,
        metadata={
            "corpus": mixed if data_config.mix else hashes[0],
            "tokenizer": corpora[0].tokenizer_hash,
            "samples held out": held_out,
        },
        notes=notes,
        epochs=epochs,
    )


def check_inputs(config: Config) -> RunData:
    """Open the corpora that a config names, and check that their tokenizer matches any pretrained weights.

    Args:
        config: The config of a trainer that reads the corpus at `data.path`.

    Raises:
        ConfigError: The model doesn't exist.
        DataError: A corpus is unusable, or its tokenizer differs from that of the weights.
        StorageError: The default corpus couldn't be written to its cache.
    """
    data = open_data(config)
    if config.job.trainer == DEFAULT_TRAINER:  # A custom trainer may build a different model.
        check_pretrained_tokenizer(config.model, data.corpus)
    return data


def count_epochs(config: Config, sizes: list[int], weights: list[float]) -> float:
    """Return the number of passes that the run makes over its most frequently repeated corpus.

    Args:
        config: The run's config.
        sizes: Number of samples in each corpus.
        weights: Sampling weight of each corpus.
    """
    samples = config.training.steps * config.training.global_batch_size
    return max(samples * w / sum(weights) / size for w, size in zip(weights, sizes, strict=True))


def describe_epochs(config: Config, epochs: float) -> str:
    """Return a log line that reports the run's epochs, worded as a warning if the model is likely to overfit."""
    steps = config.training.steps
    summary = f"{steps:,} steps are {epochs:{',.0f' if epochs >= 100 else '.3g'}} epochs of the text"
    if epochs <= _TOO_MANY_EPOCHS:
        return summary
    suggested_steps = max(1, int(steps * _USUAL_EPOCHS / epochs))
    return (
        f"warning: {summary}, so the model will memorize it; {_USUAL_EPOCHS} or fewer are usual: "
        f"set training.steps = {suggested_steps:,}, or use more text"
    )


def _make_sequences(corpus: Corpus, config: Config, notes: list[str]) -> Sequences:
    seq_len = config.training.seq_len
    if not (config.data.whole_documents or corpus.has_examples):
        return TokenWindows(corpus, seq_len, config.data.document_mask)
    packed = PackedDocuments(corpus, seq_len)
    if packed.num_truncated:
        notes.append(
            f"corpus {corpus.path}: {packed.num_truncated:,} of {corpus.manifest.num_documents:,} examples are longer "
            f"than training.seq_len = {seq_len} and are truncated; {packed.num_dropped:,} of them have no completion "
            "left and are skipped; raise training.seq_len to keep them complete"
        )
    return packed


def _check_no_duplicates(corpora: list[Corpus]) -> None:
    """Reject duplicate corpora: samples held out from one copy would be trained on in the other."""
    seen: dict[str, Corpus] = {}
    for corpus in corpora:
        if duplicate := seen.get(corpus.hash):
            raise DataError(
                f"corpora {duplicate.path} and {corpus.path} contain the same text; expected each corpus once in "
                "data.mix: remove one and add its weight to the other"
            )
        seen[corpus.hash] = corpus


def _check_same_tokenizer(corpora: list[Corpus]) -> None:
    first = corpora[0]
    for corpus in corpora:
        if corpus.tokenizer_hash != first.tokenizer_hash and not is_same_tokenizer(first, corpus_tokenizer(corpus)):
            raise DataError(
                f"corpus {corpus.path}: prepared with tokenizer {corpus.manifest.tokenizer} (sha256 "
                f"{corpus.tokenizer_hash[:12]}), but corpus {first.path} with {first.manifest.tokenizer} "
                f"({first.tokenizer_hash[:12]}); prepare both with the same --tokenizer"
            )
        if (corpus.start_of_text, corpus.end_of_text) != (first.start_of_text, first.end_of_text):
            raise DataError(
                f"corpora {first.path} and {corpus.path} use different BOS or EOS tokens, because one of them was "
                "prepared by an earlier version of outlast; run `outlast prepare` again for the older corpus"
            )
