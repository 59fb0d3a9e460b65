"""Tests of `outlast prepare` on tables, dataset directories and fine-tuning examples."""

import json
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import datasets
import numpy as np
import pyarrow as pa
import pytest
from pyarrow import parquet

from outlast.errors import DataError
from outlast.trainer.corpus import Corpus, prepare, prepare_command
from outlast.trainer.corpus.tokenizer.hf_format import tokenizer_files
from outlast.trainer.corpus.tokenizer.vocabulary import ByteVocabulary
from outlast.trainer.marks import is_last, is_target, token

END = ByteVocabulary.end_of_text
TEXTS = ["first", "läst", "inner = 1\n"]
CHATML = (
    "{% for m in messages %}{{ '<|im_start|>' + m['role'] + '\n' + m['content'] + '<|im_end|>\n' }}{% endfor %}"
    "{% if add_generation_prompt %}{{ '<|im_start|>assistant\n' }}{% endif %}"
)
TAGGED = (
    "{% for m in messages %}{{ '<|im_start|>' + m['role'] + '\n' }}{% if m['role'] == 'assistant' %}{% generation %}"
    "{{ m['content'] + '<|im_end|>' }}{% endgeneration %}{% else %}{{ m['content'] + '<|im_end|>' }}{% endif %}"
    "{{ '\n' }}{% endfor %}"
)
CHAT = [
    {"role": "user", "content": "one and one?"},
    {"role": "assistant", "content": "two"},
    {"role": "user", "content": "and one?"},
    {"role": "assistant", "content": "three"},
]


def table(file: Path, texts: list[Any] = TEXTS, column: str = "text") -> Path:
    """Write a Parquet file with a text column and an unused one."""
    file.parent.mkdir(parents=True, exist_ok=True)
    parquet.write_table(pa.table({"id": list(range(len(texts))), column: texts}), file, row_group_size=2)
    return file


def ids_of(texts: list[str]) -> list[int]:
    """Return the ids of a byte-level corpus of the texts."""
    return [i for text in texts for i in [*text.encode(), END]]


def write_jsonl(file: Path, *rows: Any) -> Path:
    """Write a JSON Lines file."""
    file.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return file


def error_message(*args: Any, **kwargs: Any) -> str:
    """Return the one-line error message that `prepare` raises."""
    with pytest.raises(DataError) as e:
        prepare(*args, **kwargs)
    assert "\n" not in str(e.value)
    return str(e.value)


@pytest.fixture(scope="module")
def tokenizer(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The directory of a small chat tokenizer."""
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers

    t = Tokenizer(models.BPE())
    t.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    t.decoder = decoders.ByteLevel()
    trainer = trainers.BpeTrainer(
        vocab_size=300,
        special_tokens=["<|endoftext|>", "<|im_start|>", "<|im_end|>"],
        initial_alphabet=pre_tokenizers.ByteLevel.alphabet(),
        show_progress=False,
    )
    t.train_from_iterator(["one and one is two and three " * 20], trainer)
    folder = tmp_path_factory.mktemp("tokenizer")
    t.save(str(folder / "tokenizer.json"))
    settings = {"tokenizer_class": "PreTrainedTokenizerFast", "eos_token": "<|im_end|>", "chat_template": CHATML}
    (folder / "tokenizer_config.json").write_text(json.dumps(settings))
    return folder


# --- Texts -----------------------------------------------------------------------------------------


def save_to_disk(directory: Path) -> None:
    datasets.Dataset.from_dict({"text": ["left out", *TEXTS]}).select([1, 2, 3]).save_to_disk(str(directory))


def save_splits(directory: Path) -> None:
    train, test = datasets.Dataset.from_dict({"text": TEXTS}), datasets.Dataset.from_dict({"text": ["no"]})
    datasets.DatasetDict({"train": train, "test": test}).save_to_disk(str(directory))


def write_hub_layout(directory: Path) -> None:
    table(directory / "data/train-00000-of-00002.parquet", TEXTS[:1])
    table(directory / "data/train-00001-of-00002.parquet", TEXTS[1:])
    table(directory / "data/test-00000-of-00001.parquet", ["no"])
    (directory / "README.md").write_text("---\nlicense: mit\n---\nAbout it")


def write_jsonl_splits(directory: Path) -> None:
    directory.mkdir()
    write_jsonl(directory / "train.jsonl", *({"text": text} for text in TEXTS))
    write_jsonl(directory / "test.jsonl", {"text": "no"})


@pytest.mark.parametrize(
    "make",
    [lambda p: table(p / "x" / "a.parquet"), save_to_disk, save_splits, write_hub_layout, write_jsonl_splits],
)
def test_tables_and_dataset_directories_are_read(make: Callable[[Path], Any], tmp_path: Path):
    make(tmp_path / "source")
    prepare([tmp_path / "source"], tmp_path / "c")
    assert Corpus(tmp_path / "c").tokens.tolist() == ids_of(TEXTS)


def test_split_and_column_can_be_selected(tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    write_hub_layout(tmp_path / "hub")
    assert prepare_command(["--out", str(tmp_path / "c"), "--split=test", str(tmp_path / "hub")]) == 0
    assert Corpus(tmp_path / "c").tokens.tolist() == ids_of(["no"])
    assert "no split valid" in error_message([tmp_path / "hub"], tmp_path / "d", split="valid")
    prepare([table(tmp_path / "b.parquet", column="body")], tmp_path / "e", column="body")
    assert Corpus(tmp_path / "e").tokens.tolist() == ids_of(TEXTS)
    # Another split of the same directory is a different corpus.
    assert "a different corpus already exists" in error_message([tmp_path / "hub"], tmp_path / "c")


def test_file_outside_all_splits_is_not_silently_dropped(tmp_path: Path):
    """If any files are named train, Hugging Face datasets reads only those."""
    for name in ("train", "part1"):
        write_jsonl(tmp_path / f"{name}.jsonl", {"text": name})
    assert "part1.jsonl belongs to none of the splits train" in error_message([tmp_path], tmp_path / "c")
    (tmp_path / "README.md").write_text("---\nconfigs:\n- config_name: default\n  data_files: part1.jsonl\n---\n")
    prepare([tmp_path], tmp_path / "c")
    assert Corpus(tmp_path / "c").tokens.tolist() == ids_of(["part1"])


def test_tables_among_text_files_are_read_too(tmp_path: Path):
    table(tmp_path / "s" / "b.parquet", ["b"])
    (tmp_path / "s" / "a.txt").write_text("a")
    write_jsonl(tmp_path / "s" / "c.jsonl", {"text": "c"})
    prepare([tmp_path / "s"], tmp_path / "c")
    assert Corpus(tmp_path / "c").tokens.tolist() == ids_of(["a", "b", "c"])


def test_rows_without_text_are_rejected(tmp_path: Path):
    out = tmp_path / "c"
    file = table(tmp_path / "a.parquet", column="body")
    assert f"{file}: found columns id, body; expected" in error_message([file], out)
    assert "found columns id, body" in error_message([file], out, column="text")
    assert "row 2: text is null" in error_message([table(tmp_path / "b.parquet", ["a", None])], out)
    assert "row 3: text isn't UTF-8" in error_message([table(tmp_path / "d.parquet", [b"a", b"b", b"\xff"])], out)
    broken = pa.array(["a", "b"]).buffers()
    bad = pa.StringArray.from_buffers(2, broken[1], pa.py_buffer(b"a\xff"))  # type: ignore[arg-type]
    parquet.write_table(pa.table({"text": bad}), tmp_path / "e.parquet")
    assert "row 2: not UTF-8 text" in error_message([tmp_path / "e.parquet"], out)
    (tmp_path / "f.parquet").write_bytes(b"PAR1 and no more")
    assert "f.parquet: can't be read" in error_message([tmp_path / "f.parquet"], out)
    assert "no text in" in error_message([table(tmp_path / "g.parquet", ["", ""])], out)
    assert not out.exists()


# --- Fine-tuning -----------------------------------------------------------------------------------


def texts_and_targets(corpus: Corpus) -> list[tuple[str, str]]:
    """Return each document's full text and target text. The byte-level EOS is shown as ·."""
    marked = corpus.marked(0, corpus.num_tokens)
    vocabulary = (
        json.loads((corpus.path / "tokenizer.json").read_text())
        if corpus.tokenizer_hash != ByteVocabulary.sha256
        else {}
    )
    special = {t["id"]: t["content"] for t in vocabulary.get("added_tokens", [])} | ({} if vocabulary else {END: "·"})

    def text(ids: np.ndarray) -> str:
        out, run = "", []
        for i in [*ids.tolist(), None]:
            if i is None or i in special:
                out += corpus.decode(run) + special.get(i, "")
                run = []
            else:
                run.append(i)
        return out

    ends = np.flatnonzero(is_last(marked)) + 1
    return [(text(token(part)), text(token(part[is_target(part)]))) for part in np.split(marked, ends)[:-1]]


def test_only_completions_are_targets(tmp_path: Path, tokenizer: Path):
    rows = {"prompt": "one and", "completion": " one: é"}, {"prompt": "", "completion": "two"}
    file = write_jsonl(tmp_path / "x.jsonl", *rows)
    prepare([file], tmp_path / "bytes")
    assert texts_and_targets(Corpus(tmp_path / "bytes")) == [("one and one: é·", " one: é·"), ("two·", "two·")]
    prepare([file], tmp_path / "words", tokenizer)
    end = "<|endoftext|>"
    assert texts_and_targets(Corpus(tmp_path / "words")) == [
        (f"one and one: é{end}", f" one: é{end}"),
        (f"two{end}", f"two{end}"),
    ]
    assert Corpus(tmp_path / "words").manifest.num_documents == 2


def test_only_assistant_answers_are_targets(tmp_path: Path, tokenizer: Path):
    from transformers import AutoTokenizer

    file = write_jsonl(tmp_path / "x.jsonl", {"messages": CHAT}, {"messages": CHAT[:2]})
    prepare([file], tmp_path / "c", tokenizer)
    (full_text, targets), (_, short) = texts_and_targets(Corpus(tmp_path / "c"))
    hf_tokenizer = AutoTokenizer.from_pretrained(str(tokenizer))
    assert full_text == hf_tokenizer.apply_chat_template(CHAT, tokenize=False)
    assert targets == "two<|im_end|>\nthree<|im_end|>\n"
    assert short == "two<|im_end|>\n"
    assert Corpus(tmp_path / "c").stops == hf_tokenizer.convert_tokens_to_ids(["<|endoftext|>", "<|im_end|>"])
    exported = json.loads(tokenizer_files(Corpus(tmp_path / "c"), 64)["tokenizer_config.json"])
    assert exported["chat_template"] == CHATML, "the exported tokenizer keeps the chat template"

    shutil.copytree(tokenizer, tmp_path / "tagged")  # This template has {% generation %} tags.
    settings = json.loads((tokenizer / "tokenizer_config.json").read_text())
    (tmp_path / "tagged/tokenizer_config.json").write_text(json.dumps(settings | {"chat_template": TAGGED}))
    prepare([file], tmp_path / "d", tmp_path / "tagged")
    assert texts_and_targets(Corpus(tmp_path / "d"))[0] == (full_text, "two<|im_end|>three<|im_end|>")


def test_unusable_examples_are_rejected(tmp_path: Path, tokenizer: Path):
    out = tmp_path / "c"
    chat = write_jsonl(tmp_path / "chat.jsonl", {"messages": CHAT})
    no_template = "chats need a tokenizer with a chat template"
    assert no_template in error_message([chat], out) and "`outlast docs frameworks`" in error_message([chat], out)

    def with_settings(name: str, **changes: Any) -> Path:
        shutil.copytree(tokenizer, tmp_path / name)
        settings = json.loads((tokenizer / "tokenizer_config.json").read_text())
        (tmp_path / name / "tokenizer_config.json").write_text(json.dumps(settings | changes))
        return tmp_path / name

    assert no_template in error_message([chat], out, with_settings("plain", chat_template=None))
    special = with_settings("special", bos_token="<|begin|>")
    assert "special tokens that tokenizer.json doesn't have" in error_message([chat], out, special)
    last = "{% for m in messages %}{{ m['content'] }}{% if loop.last %}!{% endif %}{% endfor %}"
    assert "renders the prompt differently once the answer follows" in error_message(
        [chat], out, with_settings("last", chat_template=last)
    )
    strict = "{{ raise_exception('no user') }}"
    assert "rejected the chat (no user)" in error_message([chat], out, with_settings("fussy", chat_template=strict))
    no_answer = write_jsonl(tmp_path / "silent.jsonl", {"messages": CHAT[:1]})
    assert "line 1: no target tokens" in error_message([no_answer], out, tokenizer)

    mixed = write_jsonl(tmp_path / "mixed.jsonl", {"text": "a"}, {"prompt": "a", "completion": "b"})
    assert "line 2: the sources mix plain text and fine-tuning examples" in error_message([mixed], out)
    other = write_jsonl(tmp_path / "other.jsonl", {"messages": [{"by": "human", "value": "a"}]})
    assert "line 1: messages is [{'by': 'human', 'value': 'a'}]; expected a list of {\"role\"" in error_message(
        [other], out
    )
    half = write_jsonl(tmp_path / "half.jsonl", {"prompt": "a"})
    assert "line 1: completion is null" in error_message([half], out)
    without_end = json.loads((tokenizer / "tokenizer.json").read_text().replace("<|endoftext|>", "<|other|>"))
    (tmp_path / "endless.json").write_text(json.dumps(without_end))
    both = write_jsonl(tmp_path / "both.jsonl", {"prompt": "a", "completion": "b"})
    assert "has no EOS token" in error_message([both], out, tmp_path / "endless.json")
