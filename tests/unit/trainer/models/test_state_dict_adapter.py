"""Tests of exporting to and importing from the Hugging Face format, with transformers as the reference."""

import itertools
import json
import shutil
import sys
from collections.abc import Callable
from importlib.metadata import version
from pathlib import Path
from typing import Any

import pytest
import torch
from packaging.version import Version
from safetensors.torch import load_file, save_file
from tiny_runs import tiny_config, tiny_corpus, trained
from transformers import AutoModelForCausalLM, AutoTokenizer, LlamaConfig, LlamaForCausalLM

from outlast.errors import UserError
from outlast.trainer.commands.export import export, export_command
from outlast.trainer.commands.import_hf import import_command
from outlast.trainer.config import Config, Model, load_config
from outlast.trainer.corpus import prepare
from outlast.trainer.corpus.tokenizer.hf_format import byte_tokenizer
from outlast.trainer.models import build, check_keeps_documents_apart, flops_per_token, make_model
from outlast.trainer.models.hf import Transformers
from outlast.trainer.models.hf_weights import HFWeights
from outlast.trainer.models.state_dict_adapter import PretrainedWeights, args_from_hf

TOKENS = torch.arange(24).mul(101).remainder(250).view(2, 12)


# --- Export ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("tied", ["no", "yes"])
def test_an_exported_run_gives_the_same_logits_in_transformers(tied: str, tmp_path: Path) -> None:
    run = trained(tiny_config(tmp_path / "run", model={"tie_embeddings": tied, "rope_factor": 32.0}))
    done = export(tmp_path / "run", tmp_path / "out", shard_bytes=20_000)
    assert done.step == run.step and done.files > 1, "the export is sharded"

    model = AutoModelForCausalLM.from_pretrained(tmp_path / "out")
    assert isinstance(model, LlamaForCausalLM)
    assert (model.model.embed_tokens.weight is model.lm_head.weight) is (tied == "yes")
    assert model.config.vocab_size == 257, "padding rows aren't exported"
    with torch.no_grad():
        hf, builtin = model(TOKENS).logits, run.model(TOKENS)[..., :257]
    assert torch.allclose(hf, builtin, atol=1e-4, rtol=0) and builtin.std() > 0.01
    assert done.difference < 1e-4


def test_exported_tokenizer_produces_the_corpus_ids(tmp_path: Path) -> None:
    trained(tiny_config(tmp_path / "run"))
    export(tmp_path / "run", tmp_path / "out", dtype="bfloat16")
    tokenizer = AutoTokenizer.from_pretrained(tmp_path / "out")
    text = "héllo  wörld\n\t日本 \x00\x7f"
    assert tokenizer(text).input_ids == list(text.encode())
    assert tokenizer.decode([*text.encode(), 256], skip_special_tokens=True) == text
    assert (tokenizer.eos_token_id, len(tokenizer)) == (256, 257)
    assert {t.dtype for t in load_file(tmp_path / "out" / "model.safetensors").values()} == {torch.bfloat16}


def test_exported_chat_model_stops_at_end_of_turn(tmp_path: Path) -> None:
    spec = json.loads(byte_tokenizer())
    spec["added_tokens"].append(spec["added_tokens"][0] | {"id": 257, "content": "<|im_end|>"})
    (tmp_path / "words").mkdir()
    (tmp_path / "words/tokenizer.json").write_text(json.dumps(spec))
    (tmp_path / "words/tokenizer_config.json").write_text(json.dumps({"eos_token": {"content": "<|im_end|>"}}))
    prepare([tiny_corpus().parent / "text.txt"], tmp_path / "corpus", tmp_path / "words")
    trained(tiny_config(tmp_path / "run", data={"path": str(tmp_path / "corpus")}, training={"steps": 1}))
    export(tmp_path / "run", tmp_path / "out")
    generation_config = AutoModelForCausalLM.from_pretrained(tmp_path / "out").generation_config
    assert generation_config.eos_token_id == [256, 257]


def test_export_never_overwrites_or_leaves_partial_output(tmp_path: Path) -> None:
    (tmp_path / "there").mkdir()
    (tmp_path / "there" / "file").write_text("mine")
    trained(tiny_config(tmp_path / "run"))
    for out, step, expected_error in [("there", "2", "won't be overwritten"), ("new", "3", "available steps: 2, 4, 6")]:
        with pytest.raises(UserError, match=expected_error):
            export_command([str(tmp_path / "run"), "--to", str(tmp_path / out), "--step", step])
    assert sorted(p.name for p in tmp_path.iterdir()) == ["run", "there"]


# --- Import ----------------------------------------------------------------------------------------


def save_hf_llama(folder: Path, **changes: Any) -> LlamaForCausalLM:
    """Create a small Llama with transformers and save it with a tokenizer."""
    sizes: dict[str, Any] = {
        "hidden_size": 32,
        "intermediate_size": 48,
        "num_hidden_layers": 2,
        "num_attention_heads": 4,
        "num_key_value_heads": 2,
        "vocab_size": 300,
        "max_position_embeddings": 64,
        "rms_norm_eps": 1e-4,
        "rope_parameters": {"rope_type": "default", "rope_theta": 1234.0},
        "initializer_range": 0.2,
    }
    torch.manual_seed(0)
    model = LlamaForCausalLM(LlamaConfig(**sizes | changes))
    model.save_pretrained(folder, max_shard_size="20KB")
    write_word_tokenizer(folder / "tokenizer.json")
    return model


def write_word_tokenizer(file: Path, end: str = "</s>") -> None:
    """Write a word-level tokenizer."""
    from tokenizers import Tokenizer, models, pre_tokenizers

    text = (tiny_corpus().parent / "text.txt").read_text()
    vocab = {word: i for i, word in enumerate(sorted({*text.split(), end, "?"}))}
    tokenizer = Tokenizer(models.WordLevel(vocab, unk_token="?"))
    tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()  # pyright: ignore
    tokenizer.save(str(file))


def import_(folder: Path, to: Path) -> Config:
    assert import_command([str(folder), "--to", str(to)]) == 0
    return load_config(to)


@pytest.mark.parametrize("tied", [False, True])
def test_an_imported_llama_gives_the_same_logits(tied: bool, tmp_path: Path) -> None:
    scaling = {"rope_type": "llama3", "rope_theta": 1e4, "factor": 8.0, "low_freq_factor": 1.0}
    scaling |= {"high_freq_factor": 4.0, "original_max_position_embeddings": 8192}
    hf = save_hf_llama(tmp_path / "hub", tie_word_embeddings=tied, rope_parameters=scaling if tied else None)
    config = import_(tmp_path / "hub", tmp_path / "config.toml")
    builtin = build(config.model, 257, 12)
    builtin.init_weights(config.training.seed)
    assert (builtin.output.weight is builtin.tok_embeddings.weight) is tied
    with torch.no_grad():
        expected = hf(TOKENS).logits
        assert torch.allclose(builtin(TOKENS), expected, atol=1e-4, rtol=0) and expected.std() > 0.1


def edit_config(**values: Any) -> Callable[[Path], None]:
    def change(folder: Path) -> None:
        file = folder / "config.json"
        file.write_text(json.dumps(json.loads(file.read_text()) | values))

    return change


def change_tensor(name: str, keep_rows: int) -> Callable[[Path], None]:
    def change(folder: Path) -> None:
        file = folder / json.loads((folder / "model.safetensors.index.json").read_text())["weight_map"][name]
        tensors = load_file(file)
        tensors[name] = tensors[name][:keep_rows].clone()
        save_file({k: t for k, t in tensors.items() if len(t)}, file)

    return change


def only_pickled(folder: Path) -> None:
    for file in folder.glob("model*"):
        file.unlink()
    (folder / "pytorch_model.bin").write_bytes(b"\x80\x04.")


def truncate_shard(folder: Path) -> None:
    file = sorted(folder.glob("*.safetensors"))[0]
    file.write_bytes(file.read_bytes()[:-9])


@pytest.fixture(scope="module")
def intact_model_dir(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("hub") / "hub"
    save_hf_llama(folder)
    return folder


@pytest.mark.parametrize(
    ("damage", "expected_error"),
    [
        (shutil.rmtree, "no such directory"),
        (lambda folder: (folder / "config.json").unlink(), "config.json: No such file"),
        (edit_config(architectures=["Qwen3ForCausalLM"], model_type="qwen3"), 'a Qwen3ForCausalLM.*model.name = "hf"'),
        (edit_config(mlp_bias=True), "mlp_bias = True"),
        (edit_config(head_dim=64), "head_dim = 64"),
        (edit_config(hidden_size="x"), "hidden_size = 'x'"),
        (change_tensor("model.layers.1.mlp.up_proj.weight", 0), "model.layers.1.mlp.up_proj.weight is missing"),
        (change_tensor("model.norm.weight", 5), r"model.norm.weight has shape \(5,\).*\(32,\)"),
        (only_pickled, "pickled"),
        (truncate_shard, "truncated or invalid safetensors file"),
        (lambda folder: next(folder.glob("model-00001*")).unlink(), "model-00001.* is missing"),
        (lambda folder: write_word_tokenizer(folder / "tokenizer.json", end="fox"), "no end-of-text token"),
    ],
)
def test_import_rejects_an_unusable_directory(
    damage: Callable[[Path], None], expected_error: str, intact_model_dir: Path, tmp_path: Path
) -> None:
    shutil.copytree(intact_model_dir, tmp_path / "hub")
    damage(tmp_path / "hub")
    with pytest.raises(UserError, match=expected_error) as e:
        import_(tmp_path / "hub", tmp_path / "config.toml")
    assert "\n" not in str(e.value)
    assert not (tmp_path / "config.toml").exists()


# --- transformers models ---------------------------------------------------------------------------


GPT2 = {"model_type": "gpt2", "n_embd": 32, "n_layer": 2, "n_head": 2, "n_positions": 16, "vocab_size": 300}
QWEN = {
    "model_type": "qwen3",
    "hidden_size": 32,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "num_key_value_heads": 1,
    "head_dim": 16,
    "intermediate_size": 64,
    "max_position_embeddings": 64,
    "vocab_size": 300,
    "tie_word_embeddings": True,
}


def write_model_config(folder: Path, hf_config: dict[str, Any]) -> str:
    """Write a model config and return its path."""
    (folder / "about.json").write_text(json.dumps(hf_config))
    return str(folder / "about.json")


@pytest.mark.parametrize("hf_config", [GPT2, QWEN], ids=["gpt2", "qwen3"])
def test_packed_documents_do_not_attend_to_each_other(hf_config: dict[str, Any], tmp_path: Path) -> None:
    model = make_model(
        Model(name="hf", path=write_model_config(tmp_path, hf_config | {"initializer_range": 0.5})), 257, 12
    ).eval()
    documents = torch.tensor([[3] * 5 + [4] + [5] * 6, [9] * 12])
    with torch.no_grad():
        together, unmasked = model(TOKENS, documents), model(TOKENS)
        alone = torch.cat([model(part) for part in TOKENS[:1].split([5, 1, 6], 1)], 1)
    assert torch.allclose(together[0], alone[0], atol=1e-4)
    assert torch.allclose(together[1], unmasked[1], atol=1e-4)
    assert not torch.allclose(together[0], unmasked[0], atol=1e-2)


OPT = {"model_type": "opt", "hidden_size": 32, "word_embed_proj_dim": 32, "ffn_dim": 64, "num_hidden_layers": 2}
LFM2 = {key: value for key, value in QWEN.items() if key != "head_dim"} | {
    "model_type": "lfm2",
    "layer_types": ["conv", "full_attention"],
}


@pytest.mark.parametrize("hf_config", [OPT | {"num_attention_heads": 2, "vocab_size": 300}, LFM2], ids=["opt", "lfm2"])
def test_model_that_leaks_between_documents_is_rejected(hf_config: dict[str, Any], tmp_path: Path) -> None:
    """Both accept position ids, but OPT only embeds them, and LFM2's convolutions cross document boundaries."""
    if hf_config["model_type"] == "opt" and Version(version("transformers")) >= Version("5.27"):
        pytest.skip("this version's OPT keeps documents apart")
    with pytest.raises(UserError, match=r"data.document_mask: \w+ForCausalLM leaks information between packed"):
        check_keeps_documents_apart(make_model(Model(name="hf", path=write_model_config(tmp_path, hf_config)), 257, 12))
    check_keeps_documents_apart(make_model(Model(name="hf", path=write_model_config(tmp_path, QWEN)), 257, 12))


@pytest.mark.parametrize("hf_config", [GPT2, QWEN], ids=["gpt2", "qwen3"])
def test_transformers_model_loads_pretrained_weights_and_counts_flops(
    hf_config: dict[str, Any], tmp_path: Path
) -> None:
    first = make_model(Model(name="hf", path=write_model_config(tmp_path, hf_config)), 257, 12)
    assert isinstance(first, Transformers)
    first.write(tmp_path / "hub", [256], torch.float32, 20_000)
    again = make_model(Model(name="hf", path=str(tmp_path / "hub")), 257, 12)
    assert all(torch.equal(a, b) for a, b in zip(first.parameters(), again.parameters(), strict=True))
    assert again.facts != first.facts, "pretrained weights change the run fingerprint"
    assert again.training

    products = sum(p.numel() for n, p in first.named_parameters() if p.dim() > 1 and "wpe" not in n)
    assert flops_per_token(first, 12) == 6 * products + 12 * 2 * 32 * 12


@pytest.mark.parametrize(
    ("hf_config", "expected_error"),
    [
        (GPT2 | {"vocab_size": 256}, "vocab_size = 256 is less than the corpus vocabulary size 257"),
        (GPT2 | {"n_positions": 11}, "sequences of up to 11"),
        ({"model_type": "t5", "d_model": 8}, "t5 isn't a causal language model"),
        (
            {"model_type": "bert", "hidden_size": 32, "num_hidden_layers": 2, "num_attention_heads": 2},
            "BertLM.* attends to future tokens",
        ),
        ({"model_type": "mine"}, "mine"),
        (QWEN | {"hidden_size": "x"}, "'hidden_size' expected int"),
        (GPT2 | {"n_head": 0}, "by zero"),
    ],
    ids=lambda value: value["model_type"] if isinstance(value, dict) else "",
)
def test_incompatible_transformers_model_is_rejected(
    hf_config: dict[str, Any], expected_error: str, tmp_path: Path
) -> None:
    with pytest.raises(UserError, match=expected_error) as e:
        make_model(Model(name="hf", path=write_model_config(tmp_path, hf_config)), 257, 12)
    assert "\n" not in str(e.value)


def test_settings_of_the_other_model_family_are_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for args, expected_error in [
        (["--model.name=hf"], "needs model.path"),
        (["--model.path=x"], 'only applies to model.name = "hf"'),
        (["--model.name=hf", "--model.path=x", "--model.dim=64"], "model.dim only applies to"),
    ]:
        with pytest.raises(UserError, match=expected_error):
            load_config(None, args)
    with pytest.raises(UserError, match="no such file"):
        make_model(Model(name="hf", path=str(tmp_path / "none")), 257, 12)
    monkeypatch.setitem(sys.modules, "transformers", None)
    with pytest.raises(UserError, match=r"pip install transformers"):
        make_model(Model(name="hf", path=write_model_config(tmp_path, GPT2)), 257, 12)


def test_weights_hash_covers_both_ends_of_a_tensor(tmp_path: Path) -> None:
    (tmp_path / "config.json").write_text("{}")
    found = set()
    for place in (0, 599_999, None):
        rows = torch.zeros(600_000)
        if place is not None:
            rows[place] = 1
        save_file({"embedding": rows, "one": torch.tensor(1.0)}, tmp_path / "model.safetensors")
        found.add(HFWeights(tmp_path).hash())
    assert len(found) == 3


def test_row_ranges_load_independently(tmp_path: Path) -> None:
    """A rank loads only its shard of a parameter, wherever the shard boundaries fall."""
    save_hf_llama(tmp_path / "hub")
    folder = HFWeights(tmp_path / "hub")
    rows = PretrainedWeights(folder, args_from_hf(folder))
    for name, size in [("layers.1.attention.wq.weight", 32), ("layers.0.attention.wk.weight", 16), ("norm.weight", 32)]:
        cuts = [0, 5, 6, 13, size]
        parts = [rows(name, lo, hi) for lo, hi in itertools.pairwise(cuts)]
        assert torch.equal(torch.cat(parts), rows(name, 0, size))
