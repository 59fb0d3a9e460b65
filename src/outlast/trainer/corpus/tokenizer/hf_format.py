"""Export of a corpus's tokenizer in `AutoTokenizer` format, and tokenizer compatibility checks. Imports no torch."""

import json
from pathlib import Path
from typing import TYPE_CHECKING, Any

from outlast.errors import DataError
from outlast.trainer import config
from outlast.trainer.config.hub_ids import is_hub_id
from outlast.trainer.corpus import Corpus, is_same_tokenizer
from outlast.trainer.corpus.token_store import TOKENIZER
from outlast.trainer.corpus.tokenizer.load import TRAINED_WITH, load_tokenizer
from outlast.trainer.corpus.tokenizer.special_tokens import (
    CHAT_TEMPLATE_FILE,
    SPECIAL_TOKENS_MAP,
    TOKENIZER_CONFIG,
    make_tokenizer_config,
    post_processor_ids,
    read_json_object,
    token_name,
)
from outlast.trainer.corpus.tokenizer.vocabulary import ByteVocabulary, byte_tokenizer, read_tokenizer
from outlast.trainer.hf_hub import local_path

if TYPE_CHECKING:
    from tokenizers import Tokenizer


def tokenizer_files(corpus: Corpus, positions: int) -> dict[str, bytes]:
    """Return the contents, by file name, of `tokenizer.json` and the config files that reproduce a corpus's ids.

    Args:
        corpus: An open corpus.
        positions: The model's maximum sequence length.
    """
    from tokenizers import Tokenizer

    content = byte_tokenizer()
    if corpus.tokenizer_hash != ByteVocabulary.sha256:
        content = read_tokenizer(corpus.path / TOKENIZER)
    vocabulary = Tokenizer.from_buffer(content)
    vocabulary.no_padding()
    exported = _match_post_processor(corpus, content, vocabulary)
    stored = read_json_object(corpus.path / SPECIAL_TOKENS_MAP) | read_json_object(corpus.path / TOKENIZER_CONFIG)
    kept = {key: _strip_token_flags(value) for key, value in stored.items() if key not in _TOKENIZATION_OVERRIDES}
    settings = make_tokenizer_config(
        vocabulary, corpus.start_of_text, corpus.end_of_text, {"model_max_length": positions, **kept}
    )
    if exported != content:
        settings[TRAINED_WITH] = corpus.tokenizer_hash
    files = {TOKENIZER: exported, TOKENIZER_CONFIG: json.dumps(settings, indent=1, ensure_ascii=False).encode()}
    template = corpus.path / CHAT_TEMPLATE_FILE
    return files | ({CHAT_TEMPLATE_FILE: template.read_bytes()} if template.is_file() else {})


_TOKENIZATION_OVERRIDES = {
    "add_bos_token",
    "add_eos_token",
    "add_prefix_space",
    "added_tokens_decoder",
    "auto_map",
    "do_lower_case",
    "fix_mistral_regex",
    "from_slow",
    "legacy",
    "split_special_tokens",
    "strip_accents",
    "tokenize_chinese_chars",
}
"""Config keys that make transformers tokenize differently from `tokenizer.json`."""


def _strip_token_flags(value: Any) -> Any:
    """Reduce token objects to their strings, since `tokenizer.json` has their flags. Leave other values unchanged."""
    if isinstance(value, list):
        return [_strip_token_flags(part) for part in value]
    return token_name(value) if isinstance(value, dict) and "content" in value else value


def _match_post_processor(corpus: Corpus, content: bytes, vocabulary: "Tokenizer") -> bytes:
    """Return a tokenizers JSON whose post-processor adds only the BOS and EOS ids that the corpus uses."""
    start = corpus.start_of_text
    end = [] if corpus.end_of_text is None else [corpus.end_of_text]
    before, after = post_processor_ids(vocabulary)
    if before == start and after in ([], end):
        return content
    after = end if after == end else []
    names = {number: vocabulary.id_to_token(number) for number in (*start, *after)}

    def tokens(numbers: list[int]) -> list[dict[str, Any]]:
        return [{"SpecialToken": {"id": names[number], "type_id": 0}} for number in numbers]

    one, other = ({"Sequence": {"id": name, "type_id": 0}} for name in "AB")
    post_processor = {
        "type": "TemplateProcessing",
        "single": [*tokens(start), one, *tokens(after)],
        "pair": [*tokens(start), one, *tokens(after), other, *tokens(after)],
        "special_tokens": {name: {"id": name, "ids": [number], "tokens": [name]} for number, name in names.items()},
    }
    return json.dumps(json.loads(content) | {"post_processor": post_processor}, ensure_ascii=False).encode()


def tokenizer_hashes(file: Path) -> set[str]:
    """Return every hash under which a corpus may have recorded this tokenizer (see `Corpus.tokenizer_hash`).

    Args:
        file: A tokenizer file or directory; see `load_tokenizer`.

    Raises:
        DataError: The tokenizer can't be read.
    """
    tokenizer = load_tokenizer(file)
    return tokenizer.hashes() | ({ByteVocabulary.sha256} if tokenizer.content == byte_tokenizer() else set())


def check_tokenizer(folder: str | Path, tokenizer: Corpus | str) -> None:
    """Check that a corpus was prepared with the tokenizer that accompanies pretrained weights, if there is one.

    Args:
        folder: The directory of the weights, or their name on the Hugging Face Hub.
        tokenizer: The corpus, or its `tokenizer_hash`, which matches only an identical file. "" skips the check.

    Raises:
        DataError: The corpus was prepared with a different tokenizer.
    """
    file = local_path(folder, weights=False) / TOKENIZER
    if not tokenizer or not file.is_file():
        return
    if isinstance(tokenizer, str):
        same = tokenizer in tokenizer_hashes(file)
        label = "the corpus"
    else:
        same = is_same_tokenizer(tokenizer, load_tokenizer(file))
        label = f"corpus {tokenizer.path}"
    if not same:
        expected = folder if is_hub_id(folder) else file
        raise DataError(
            f"{label}: prepared with a different tokenizer than {expected}, so its token ids don't match these "
            f"weights; prepare a corpus with `outlast prepare --tokenizer {expected}`"
        )


def check_pretrained_tokenizer(model: config.Model, corpus: Corpus) -> None:
    """Check that a corpus uses the tokenizer of a config's pretrained weights, if any, without downloading them.

    Raises:
        ConfigError: The model doesn't exist.
        DataError: See `check_tokenizer`.
    """
    pretrained = model.path if model.name == "hf" else model.weights
    if pretrained and (is_hub_id(pretrained) or any(Path(pretrained).expanduser().glob("*.safetensors"))):
        check_tokenizer(pretrained, corpus)
