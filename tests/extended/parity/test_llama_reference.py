"""Parity with an independent reference: Hugging Face's Llama in a plain PyTorch loop, with equal weights and data."""

import functools
import math
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from cases import in_full
from runs import STEPS, UNITS, Train, corpus
from torch import Tensor
from transformers import LlamaConfig, LlamaForCausalLM

from outlast.core.events import read_events
from outlast.trainer import config
from outlast.trainer.corpus import open_corpus
from outlast.trainer.corpus.sampler import Samples, stack_samples
from outlast.trainer.corpus.sequences import TokenWindows
from outlast.trainer.models import Llama, LlamaArgs, build

SEQ, WARMUP, PEAK, FLOOR, CLIP = 16, 5, 3e-3, 0.1, 1.8
SEED = 7
MODEL: dict[str, Any] = {"dim": 32, "n_layers": 2, "n_heads": 4, "n_kv_heads": 2, "ffn_dim": 64}
SETTINGS: dict[str, Any] = {f"model__{k}": v for k, v in MODEL.items()} | {
    "model__tie_embeddings": "no",
    "training__seed": SEED,
    "training__max_norm": CLIP,
    "optimizer__lr": PEAK,
    "optimizer__beta1": 0.9,
    "optimizer__beta2": 0.95,
    "optimizer__eps": 1e-8,
    "optimizer__weight_decay": 0.1,
    "lr_scheduler__warmup_steps": WARMUP,
    "lr_scheduler__decay_type": "cosine",
    "lr_scheduler__min_lr_factor": FLOOR,
}
NAMES = {
    "tok_embeddings": "model.embed_tokens",
    "layers": "model.layers",
    "attention_norm": "input_layernorm",
    "attention.wq": "self_attn.q_proj",
    "attention.wk": "self_attn.k_proj",
    "attention.wv": "self_attn.v_proj",
    "attention.wo": "self_attn.o_proj",
    "ffn_norm": "post_attention_layernorm",
    "feed_forward.w1": "mlp.gate_proj",
    "feed_forward.w3": "mlp.up_proj",
    "feed_forward.w2": "mlp.down_proj",
    "norm": "model.norm",
    "output": "lm_head",
}
"""Meta's module names mapped to Hugging Face's."""


def to_hf_weights(weights: Mapping[str, Tensor], head_dim: int) -> dict[str, Tensor]:
    """Convert weights to the Hugging Face layout, whose rotary pairs are (i, i + head_dim / 2) instead of adjacent."""
    out: dict[str, Tensor] = {}
    for name, w in weights.items():
        if name.endswith(("wq.weight", "wk.weight")):
            heads = w.unflatten(0, (-1, head_dim))
            w = torch.cat((heads[:, 0::2], heads[:, 1::2]), 1).flatten(0, 1)
        module = name.removesuffix(".weight")
        if module.startswith("layers."):
            _, number, inner = module.split(".", 2)
            out[f"{NAMES['layers']}.{number}.{NAMES[inner]}.weight"] = w
        else:
            out[f"{NAMES[module]}.weight"] = w
    return out


def as_hugging_face(model: Llama, args: LlamaArgs) -> LlamaForCausalLM:
    """Return a Hugging Face model with the same weights."""
    hf_config = LlamaConfig(
        vocab_size=args.vocab_size,
        hidden_size=args.dim,
        intermediate_size=args.ffn_dim,
        num_hidden_layers=args.n_layers,
        num_attention_heads=args.n_heads,
        num_key_value_heads=args.n_kv_heads,
        max_position_embeddings=args.seq_len,
        rms_norm_eps=1e-5,
        rope_parameters={"rope_type": "default", "rope_theta": 500000.0},
        tie_word_embeddings=False,
    )
    out = LlamaForCausalLM(hf_config)
    out.set_attn_implementation("eager")  # So that the two models share no attention kernel.
    out.load_state_dict(to_hf_weights(model.state_dict(), args.head_dim), strict=True)
    return out


@functools.cache
def reference() -> tuple[list[float], list[float]]:
    """Run the reference loop and return each step's mean token loss and pre-clipping gradient norm."""
    opened_corpus = open_corpus(config.Data(path=str(corpus())))
    builtin = build(config.Model(flavor="demo", tie_embeddings="no", **MODEL), opened_corpus.vocab_size, SEQ)
    builtin.init_weights(SEED)
    model = as_hugging_face(builtin, builtin.args)
    matrices, norms_ = ([p for p in model.parameters() if (p.dim() > 1) is wanted] for wanted in (True, False))
    groups = [{"params": matrices, "weight_decay": 0.1}, {"params": norms_, "weight_decay": 0.0}]
    optimizer = torch.optim.AdamW(groups, lr=PEAK, betas=(0.9, 0.95), eps=1e-8)
    samples = Samples([TokenWindows(opened_corpus, SEQ)], SEED)
    losses: list[float] = []
    norms: list[float] = []
    for step in range(STEPS):
        batch = torch.from_numpy(stack_samples(samples, step * UNITS, UNITS))
        logits = model(input_ids=batch[:, :-1]).logits
        loss = F.cross_entropy(logits.flatten(0, 1), batch[:, 1:].flatten())
        optimizer.zero_grad()
        loss.backward()
        norm = torch.nn.utils.clip_grad_norm_(model.parameters(), CLIP)
        done = (step + 1 - WARMUP) / (STEPS - WARMUP)
        cosine = FLOOR + (1 - FLOOR) * 0.5 * (1 + math.cos(math.pi * done))
        for group in optimizer.param_groups:
            group["lr"] = PEAK * (cosine if done > 0 else (step + 1) / WARMUP)
        optimizer.step()
        losses.append(loss.item())
        norms.append(norm.item())
    return losses, norms


@pytest.mark.parametrize("ranks", [1, *in_full(2)])
def test_losses_match_hugging_face_llama_in_a_plain_loop(ranks: int, tmp_path: Path) -> None:
    run = Train(tmp_path / "run", ranks, **SETTINGS)
    losses, norms = reference()
    assert run.end() == 0, run.output()
    commits = [e for e in read_events(tmp_path / "run") if e["kind"] == "commit"]
    assert [e["loss"] for e in commits] == pytest.approx(losses, rel=1e-4)
    assert [e["grad_norm"] for e in commits] == pytest.approx(norms, rel=1e-3)
    assert losses[-1] < 0.8 * losses[0], "the loss must fall for the comparison to be meaningful"
    assert min(norms) < CLIP < max(norms), "some steps are clipped and some aren't"
