"""A model whose FlashAttention kernel has no deterministic backward pass trains, as it does without outlast."""

import os

import pytest
import torch
import torch.nn.functional as F

import outlast
from outlast.errors import EXIT_REFUSED

requests = []
"""Whether each backward pass of the kernel was asked to be deterministic."""


def flash_attention_3(query, key, value, deterministic=False, causal=False, **_):
    """Stand in for the kernel, whose backward pass has this check and this message."""

    def check(_):
        requests.append(deterministic)
        if deterministic and query.shape[-1] >= 256:
            raise RuntimeError("Deterministic backward not supported for hdim 256.")

    inputs = (x.transpose(1, 2) for x in (query, key, value))
    output = F.scaled_dot_product_attention(*inputs, is_causal=causal).transpose(1, 2).clone()
    if output.requires_grad:
        output.register_hook(check)
    return output


def train(head_size, options):
    from transformers import LlamaConfig, LlamaForCausalLM
    from transformers import modeling_flash_attention_utils as utils

    utils._lazy_imports = lambda *_, **__: (flash_attention_3, flash_attention_3, None, None, None)
    torch.manual_seed(0)
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1}
    model = LlamaForCausalLM(LlamaConfig(vocab_size=8, head_dim=head_size, **sizes)).to("cuda", torch.bfloat16)
    model.config._attn_implementation = "flash_attention_3"
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with outlast.run("run", model, optimizer, steps=2, **options) as run:
        for step in run:
            for _ in step:
                tokens = torch.randint(8, (2, 4), device="cuda")
                model(tokens, labels=tokens, use_cache=False).loss.backward()
            optimizer.step()
            optimizer.zero_grad()
    return run.step, requests[-1], os.environ.get("FLASH_ATTENTION_DETERMINISTIC")


@pytest.mark.parametrize(("head_size", "is_deterministic"), [(128, True), (256, False)])
def test_determinism_is_requested_where_the_kernel_has_it(gpu, tmp_path, head_size, is_deterministic):
    result = gpu.call(train, head_size, {}, cwd=tmp_path)
    assert result.value == [2, is_deterministic, None]
    warning = "warning: this program isn't reproducible: the backward pass of flash_attention_3 with a head size of 256"
    assert (warning in result.output) != is_deterministic, result.output


def test_required_determinism_is_an_error_that_names_the_variable(gpu, tmp_path):
    result = gpu.call(train, 256, {"deterministic": True}, cwd=tmp_path)
    assert result.code == EXIT_REFUSED and "FLASH_ATTENTION_DETERMINISTIC=0" in result.output, result.output
