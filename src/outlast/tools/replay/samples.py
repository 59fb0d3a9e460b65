"""Describes the samples of a microbatch: as text if there is a tokenizer, and otherwise by their values."""

import gc
import pkgutil
from collections.abc import Callable, Mapping
from typing import Any

from torch import Tensor

from outlast.config.trainer_entry_points import LOAD_TOKENIZER

Sample = dict[str, Any]
"""JSON: the `text`, or else the `token_ids` or a `summary`. The built-in trainer adds the `index` and the `loss`."""
Decoder = Callable[[list[int]], str]

_TOKENIZER_CLASSES = {
    ("transformers", "PreTrainedTokenizerBase"),
    ("torchtitan", "BaseTokenizer"),
    ("tokenizers", "Tokenizer"),
    ("tiktoken", "Encoding"),
}
"""The packages and base classes of tokenizers with a method `decode(ids)`."""


def find_decoder(path: str) -> Decoder | None:
    """Return a function that turns token ids into text: the tokenizer's at `path`, or else that of the program."""
    if path:
        return pkgutil.resolve_name(LOAD_TOKENIZER)(path).vocabulary().decode
    objects = gc.get_objects()
    kinds = {kind for kind in set(map(type, objects)) if _TOKENIZER_CLASSES & set(map(_identify, kind.__mro__))}
    found = [each for each in objects if type(each) in kinds]
    # A wrapper comes before the `tokenizers.Tokenizer` inside it.
    return next((each.decode for each in sorted(found, key=lambda each: type(each).__name__ == "Tokenizer")), None)


def _identify(kind: type) -> tuple[str, str]:
    return str(kind.__module__).partition(".")[0], kind.__name__


def describe_inputs(inputs: Mapping[str, Tensor], decode: Decoder | None) -> list[Sample]:
    """Describe each row of the main tensor among a model's inputs."""
    batch = inputs.get("input_ids", next((t for t in inputs.values() if t.dim() and t.numel()), None))
    if batch is None:
        return []
    if batch.is_floating_point() or batch.is_complex() or batch.dim() > 2 or batch.is_sparse:
        return [{"summary": _summarize(row)} for row in batch]
    rows = [*batch.reshape(-1, batch.shape[-1])]
    mask = inputs.get("attention_mask")
    if mask is not None and mask.shape == batch.shape:
        rows = [row[keep.bool()] for row, keep in zip(rows, mask.reshape(len(rows), -1), strict=True)]
    return [describe_tokens(row, decode) for row in rows]


def describe_tokens(row: Tensor, decode: Decoder | None) -> Sample:
    """Describe a row of token ids, as text if they can be decoded."""
    ids = row.long().tolist()
    try:
        return {"text": decode(ids)} if decode else {"token_ids": ids}
    except Exception:  # the ids aren't this tokenizer's, and each library has its own error for that
        return {"token_ids": ids}


def _summarize(row: Tensor) -> str:
    values = (row.abs() if row.is_complex() else row).to_dense().double()
    text = f"{str(row.dtype).removeprefix('torch.')} {list(row.shape)}"
    return f"{text}: min {values.min():.4g}, mean {values.mean():.4g}, max {values.max():.4g}"
