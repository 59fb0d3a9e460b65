"""Tests of the built-in Llama: published sizes, agreement with a slow reference implementation, and generation."""

import json
import math
import os
import shutil
from pathlib import Path

import pytest
import torch
from forked import Forked
from tiny_runs import tiny_config, tiny_corpus, tiny_trainer, trained

from outlast.core.gradients.numerics.probe import numerics_probe
from outlast.errors import UserError
from outlast.trainer.commands.sample import sample_command
from outlast.trainer.corpus import prepare
from outlast.trainer.generation import generate
from tests.unit.trainer.models.test_llama import ConstantLogits
from tests.unit.trainer.models.test_llama import one_thread as one_thread


def test_gradients_are_bitwise_identical_across_processes_and_thread_counts(tmp_path: Path):
    """Exact accumulation relies on a microbatch having the same gradient wherever it is computed."""
    code = "import torch; from outlast.core.gradients.numerics.probe import numerics_probe as p\n"
    code += "torch.set_num_threads(1)\n"
    code += "print(p(torch.device('cpu'), False), p(torch.device('cpu'), True))\n"
    (tmp_path / "probe.py").write_text(code)
    assert Forked([str(tmp_path / "probe.py")], tmp_path / "out", None, os.environ).wait(300.0) == 0
    before = torch.get_num_threads()
    try:
        for threads in (1, 2):
            torch.set_num_threads(threads)
            found = [numerics_probe(torch.device("cpu"), bf16) for bf16 in (False, True)]
            assert found == (tmp_path / "out").read_text().split()
            assert found[0] != found[1]
    finally:
        torch.set_num_threads(before)


def test_sampling_follows_temperature_and_top_k():
    logits, n = [0.0, 1.0, 2.0, 1.0, -1.0], 4000
    drawn = generate(ConstantLogits(logits), [0], n, seq_len=1, vocab_size=5, temperature=0.5, top_k=2)
    top = math.exp(2 / 0.5) / (math.exp(2 / 0.5) + math.exp(1 / 0.5))
    assert drawn.count(2) / n == pytest.approx(top, abs=0.03)
    assert len(set(drawn)) == 2  # Only one of two tied tokens is in the top k.
    drawn = generate(ConstantLogits(logits), [0], n, seq_len=1, vocab_size=5, temperature=2.0, top_k=0)
    odds = [math.exp(x / 2) for x in logits]
    for i, x in enumerate(odds):
        assert drawn.count(i) / n == pytest.approx(x / sum(odds), abs=0.03)


def test_sample_command_continues_a_prompt(tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    trained(tiny_config(tmp_path))
    capsys.readouterr()
    outputs = []
    for seed in ("1", "1", "2"):
        assert sample_command([str(tmp_path), "--prompt", "the läst", "--tokens", "30", "--seed", seed]) == 0
        outputs.append(capsys.readouterr().out)
    assert outputs[0] == outputs[1] != outputs[2]
    assert all(text.startswith("the läst") and len(text) > 20 for text in outputs)


def test_sample_command_rejects_invalid_input_in_one_line(tmp_path: Path, corpus: Path):
    def error_message(*args: str | Path) -> str:
        with pytest.raises(UserError) as e:
            sample_command([str(a) for a in args])
        assert e.value.exit_code == 2 and "\n" not in str(e.value)
        return str(e.value)

    assert "no run here" in error_message(tmp_path / "nothing", "--prompt", "a")
    tiny_trainer(tiny_config(tmp_path, checkpoint={"interval": 7}))._outlast_engine.write_config()
    none = error_message(tmp_path, "--prompt", "a")
    assert "no complete checkpoint yet; this run checkpoints every 7 steps, and on Ctrl-C" in none
    assert "--prompt" in error_message(tmp_path)
    trained(tiny_config(tmp_path))
    assert "prompt is empty" in error_message(tmp_path, "--prompt", "")
    assert "prompt isn't UTF-8" in error_message(tmp_path, "--prompt", "\udcff")
    for option, value in [
        ("--tokens", "-1"),
        ("--tokens", "x"),
        ("--temperature", "nan"),
        ("--temperature", "-0.1"),
        ("--top-k", "-1"),
        ("--seed", "-1"),
        ("--seed", str(2**64)),
    ]:
        assert option in error_message(tmp_path, "--prompt", "a", f"{option}={value}")


def test_sample_command_rejects_a_corpus_with_another_tokenizer(tmp_path: Path):
    corpus = shutil.copytree(tiny_corpus(), tmp_path / "corpus")
    trained(tiny_config(tmp_path / "run", data={"path": str(corpus)}))
    words = tmp_path / "words.json"
    vocabulary = {"[UNK]": 0, **{chr(i): i for i in range(1, 257)}}
    model = {"type": "WordLevel", "vocab": vocabulary, "unk_token": "[UNK]"}
    words.write_text(json.dumps({"version": "1.0", "added_tokens": [], "model": model}))
    (tmp_path / "text").write_text("a b c " * 100)
    shutil.rmtree(corpus)
    prepare([tmp_path / "text"], corpus, words)
    with pytest.raises(UserError, match="restore the original corpus"):
        sample_command([str(tmp_path / "run"), "--prompt", "a"])
