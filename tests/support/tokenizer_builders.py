"""Builders for small test tokenizers that have the same structure as published ones."""

import json
from pathlib import Path
from typing import Any

from outlast.trainer.corpus.tokenizer.hf_format import byte_tokenizer

BOS, END, TURN = 257, 256, 258
"""Ids of `<|begin|>`, `<|endoftext|>` and `<|im_end|>` in `tokenizer_json("<|begin|>", "<|im_end|>")`."""


def tokenizer_json(*special: str, plain: tuple[str, ...] = (), first: str = "", last: str = "") -> dict[str, Any]:
    """Return a tokenizers JSON with the 256 bytes, `<|endoftext|>` (id 256) and additional tokens.

    Args:
        special: Special tokens, with ids from 257.
        plain: Non-special tokens, with the following ids.
        first: The special token that the post-processor adds before a text.
        last: The special token that the post-processor adds after a text.
    """
    spec = json.loads(byte_tokenizer())
    flags = spec["added_tokens"][0]
    for number, name in enumerate((*special, *plain), 257):
        spec["added_tokens"].append(flags | {"id": number, "content": name, "special": name in special})
    numbers = {token["content"]: token["id"] for token in spec["added_tokens"]}
    if first or last:
        before, after = ([{"SpecialToken": {"id": name, "type_id": 0}}] * bool(name) for name in (first, last))
        one, other = ({"Sequence": {"id": name, "type_id": 0}} for name in "AB")
        spec["post_processor"] = {
            "type": "TemplateProcessing",
            "single": [*before, one, *after],
            "pair": [*before, one, other, *after],
            "special_tokens": {
                name: {"id": name, "ids": [numbers[name]], "tokens": [name]} for name in (first, last) if name
            },
        }
    return spec


def tokenizer_folder(directory: Path, spec: dict[str, Any], **files: Any) -> Path:
    """Write a tokenizer directory. Each keyword becomes a JSON file, as in `tokenizer_config={…}`."""
    directory.mkdir(parents=True)
    (directory / "tokenizer.json").write_text(json.dumps(spec))
    for name, content in files.items():
        (directory / f"{name}.json").write_text(json.dumps(content))
    return directory
