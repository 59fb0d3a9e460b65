"""Tests that `model.block_attention` computes standard attention and is part of the run fingerprint."""

from pathlib import Path

import pytest
import torch
import torch.nn.functional as F
from hypothesis import given, settings
from hypothesis import strategies as st
from tiny_runs import tiny_config, tiny_trainer, trained

from outlast.errors import ConfigError, UserError
from outlast.trainer.models.block_attention import attend_in_blocks, query_blocks
from outlast.trainer.models.llama import document_mask


@given(st.integers(1, 600), st.sampled_from([1, 2]), st.sampled_from([0.0, 0.01, 0.2, 1.0]))
@settings(max_examples=25)
def test_values_and_gradients_match_dense_attention(length: int, groups: int, ends: float) -> None:
    torch.manual_seed(length)
    documents = (torch.rand(2, length) < ends).cumsum(1)
    inputs = [torch.randn(2, length, heads, 4).double().requires_grad_() for heads in (2, groups, groups)]
    q, k, v = inputs
    blockwise = attend_in_blocks(q, k, v, query_blocks(length, documents if ends else None) or [])
    q, k, v = (x.transpose(1, 2) for x in inputs)
    dense = F.scaled_dot_product_attention(q, k, v, document_mask(documents), enable_gqa=True).transpose(1, 2)
    grad = torch.randn_like(dense)
    torch.testing.assert_close(blockwise, dense)
    torch.testing.assert_close(torch.autograd.grad(blockwise, inputs, grad), torch.autograd.grad(dense, inputs, grad))


def test_future_keys_and_earlier_documents_are_skipped() -> None:
    blocks = query_blocks(256, torch.arange(256).unsqueeze(0) // 100) or []
    assert [(b.keys.start, b.keys.stop) for b in blocks] == [(0, 64), (0, 128), (100, 192), (100, 256)]


@pytest.mark.parametrize("dtype", ["bfloat16", "float32"])
def test_block_attention_changes_rounding_but_recomputation_does_not(dtype: str, tmp_path: Path) -> None:
    def digest(blocks: bool, mode: str) -> str:
        training = {"seq_len": 200, "global_batch_size": 2, "mixed_precision_param": dtype}
        model, recomputed = {"block_attention": blocks}, {"mode": mode}
        trainer = tiny_trainer(
            tiny_config(tmp_path / f"{blocks}{mode}", model=model, training=training, activation_checkpoint=recomputed)
        )
        trainer.train_step()
        return trainer._outlast_engine.digest()

    assert digest(True, "none") == digest(True, "selective") == digest(True, "full") != digest(False, "none")


@pytest.mark.parametrize("before", [False, True])
def test_block_attention_is_fingerprinted_only_when_enabled_and_fixed_on_resume(before: bool, tmp_path: Path) -> None:
    run = trained(tiny_config(tmp_path, model={"block_attention": before}, training={"steps": 2}))
    assert ("model.block_attention" in run._outlast_engine.fingerprint()) is before
    with pytest.raises(UserError, match=f"model.block_attention = {before}, this run has {not before}"):
        trained(tiny_config(tmp_path, model={"block_attention": not before}, training={"steps": 2}))


def test_block_attention_is_incompatible_with_compile(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="turn one off"):
        tiny_config(tmp_path, model={"block_attention": True}, compile={"enable": True})
