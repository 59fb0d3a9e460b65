"""Tests that a tokenizer's special tokens are respected in corpora, prompts and exports."""

import json
from pathlib import Path

import pytest
from tiny_runs import tiny_config, trained
from tokenizer_builders import BOS, END, tokenizer_folder, tokenizer_json
from transformers import AutoTokenizer

from outlast.trainer.commands.export import export
from outlast.trainer.commands.sample import RunModel, sample_command
from outlast.trainer.corpus import Corpus, prepare
from outlast.trainer.generation import encode_prompt
from outlast.trainer.models import check_tokenizer
from tests.unit.trainer.corpus.test_tokenizer import BYTE, FIRST, write_legacy_corpus, write_rows


@pytest.mark.parametrize("by_settings", [False, True])
def test_bos_is_consistent_in_training_prompts_and_export(by_settings: bool, tmp_path: Path) -> None:
    settings = {"bos_token": "<|begin|>", "eos_token": "<|endoftext|>", "tokenizer_class": "LlamaTokenizer"}
    settings |= {"add_bos_token": True} if by_settings else {}
    folder = tokenizer_folder(tmp_path / "words", BYTE if by_settings else FIRST, tokenizer_config=settings)
    sentences = [f"the shop opens at {i}" for i in range(60)]
    prepare([write_rows(tmp_path / "in", *sentences, "<|begin|>twice?")], tmp_path / "corpus", folder)
    corpus = Corpus(tmp_path / "corpus")
    assert corpus.tokens[:3].tolist() == [BOS, *b"th"]
    assert (corpus.tokens == BOS).sum() == len(sentences) + 1, "exactly one BOS per document"
    assert encode_prompt(corpus, "the") == encode_prompt(corpus, "<|begin|>the") == [BOS, *b"the"]

    trained(tiny_config(tmp_path / "run", data={"path": str(corpus.path)}, training={"steps": 1}))
    export(tmp_path / "run", tmp_path / "out")
    hf_tokenizer = AutoTokenizer.from_pretrained(tmp_path / "out")
    ids = hf_tokenizer(sentences[0])["input_ids"]
    assert ids == corpus.read(0, len(ids)).tolist() == [BOS, *sentences[0].encode()]
    stored = json.loads((tmp_path / "out" / "config.json").read_text())
    assert (stored["bos_token_id"], stored["eos_token_id"]) == (BOS, END)
    check_tokenizer(tmp_path / "out", corpus.tokenizer_hash)


def test_legacy_corpus_is_used_unchanged(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    folder, rows = tokenizer_folder(tmp_path / "words", FIRST), write_rows(tmp_path / "in", *["some words"] * 60)
    write_legacy_corpus(folder, rows, tmp_path / "corpus")
    corpus = Corpus(tmp_path / "corpus")
    assert (corpus.start_of_text, corpus.stops, encode_prompt(corpus, "so")) == ([], [END], [*b"so"])
    trained(tiny_config(tmp_path / "run", data={"path": str(corpus.path)}, training={"steps": 1}))
    export(tmp_path / "run", tmp_path / "out")
    assert AutoTokenizer.from_pretrained(tmp_path / "out")("so")["input_ids"] == [*b"so"], "no BOS, as in training"
    check_tokenizer(tmp_path / "out", corpus.tokenizer_hash)  # Training can continue from the export on this corpus.
    assert RunModel(tmp_path / "run").step == 1

    original = (corpus.path / "manifest.json").read_bytes()
    prepare([rows], corpus.path, folder)
    assert "prepared by an earlier version" in capsys.readouterr().err
    assert (corpus.path / "manifest.json").read_bytes() == original


@pytest.mark.parametrize("kind", ["qwen2", "gpt2"])
def test_auto_tokenizer_loads_the_training_tokenizer_after_export(kind: str, tmp_path: Path) -> None:
    """For some model types, transformers defaults to a class that tokenizes differently."""
    sizes = {"hidden_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2, "num_key_value_heads": 1}
    sizes |= {"intermediate_size": 32, "n_embd": 32, "n_layer": 1, "n_head": 2, "vocab_size": 300}
    (tmp_path / "about.json").write_text(json.dumps(sizes | {"model_type": kind}))
    spec = tokenizer_json("<|begin|>") | {"normalizer": {"type": "Lowercase"}}
    folder = tokenizer_folder(tmp_path / "words", spec, tokenizer_config={"tokenizer_class": "Qwen2Tokenizer"})
    prepare([write_rows(tmp_path / "in", *["Some Words, Ünd more"] * 60)], tmp_path / "corpus", folder)
    model = {"name": "hf", "path": str(tmp_path / "about.json")}
    model |= {name: getattr(type(tiny_config(tmp_path / "x").model)(), name) for name in MODEL}
    trained(tiny_config(tmp_path / "run", data={"path": str(tmp_path / "corpus")}, model=model, training={"steps": 1}))
    export(tmp_path / "run", tmp_path / "out")
    ids = AutoTokenizer.from_pretrained(tmp_path / "out")("Some Ünd")["input_ids"]
    assert ids == [*"some ünd".encode()]


MODEL = ("flavor", "dim", "n_layers", "n_heads", "n_kv_heads", "ffn_dim")


def test_trailing_space_in_a_prompt_logs_a_warning(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    rows = write_rows(tmp_path / "in", "Tea and milk. " * 50)
    for name, size, warned in (("bytes", None, 0), ("words", 270, 1)):
        prepare([rows], tmp_path / name, vocab_size=size)
        trained(tiny_config(tmp_path / f"run-{name}", data={"path": str(tmp_path / name)}, training={"steps": 1}))
        for prompt, more in (("Tea", 0), ("Tea ", warned)):
            capsys.readouterr()
            assert sample_command([str(tmp_path / f"run-{name}"), "--prompt", prompt, "--tokens", "1"]) == 0
            assert capsys.readouterr().err.count("the prompt ends in a space") == more
