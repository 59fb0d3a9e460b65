"""A dataset and a tokenizer in the layout of torchtitan's test assets, which its wheel lacks."""

import json
from collections.abc import Sequence
from pathlib import Path

from tokenizers import ByteLevelBPETokenizer


def write_assets(directory: Path, texts: Sequence[str], vocab_size: int) -> None:
    """Write the texts to `c4_test` in a directory, and a tokenizer that is trained on them to `tokenizer`."""
    data, vocabulary = directory / "c4_test", directory / "tokenizer"
    for folder in (data, vocabulary):
        folder.mkdir(parents=True, exist_ok=True)
    (data / "data.json").write_text("".join(json.dumps({"text": text}) + "\n" for text in texts))
    tokenizer = ByteLevelBPETokenizer()
    tokenizer.train_from_iterator(texts, vocab_size, special_tokens=["<s>", "</s>"], show_progress=False)
    tokenizer.save(str(vocabulary / "tokenizer.json"))
    (vocabulary / "tokenizer_config.json").write_text(json.dumps({"bos_token": "<s>", "eos_token": "</s>"}))
