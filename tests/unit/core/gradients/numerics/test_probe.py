"""The numerics probe exercises the built-in model's kernels without importing it."""

import pytest
import torch
import xxhash

from outlast.core.gradients.numerics.probe import numerics_probe, probe_values
from outlast.trainer.config import Model
from outlast.trainer.models import build, token_loss


@pytest.mark.parametrize("bf16", [False, True])
def test_the_probe_is_the_hash_of_a_small_llamas_gradients(bf16: bool) -> None:
    model = build(Model(flavor="debug", dim=64, n_layers=2, n_heads=4, n_kv_heads=2, ffn_dim=192), 512, 64)
    model.init_weights(1)
    for parameter in model.parameters():
        if parameter.ndim == 2:
            parameter.data = probe_values(*parameter.shape)
    batch = (torch.arange(4 * 65) * 7919 % 512).view(4, 65)
    with torch.autocast("cpu", torch.bfloat16, enabled=bf16):
        logits = model(batch[:, :-1])
    token_loss(logits, batch[:, 1:])[0].backward()
    expected = xxhash.xxh3_64_hexdigest(b"".join(p.grad.numpy().tobytes() for p in model.parameters()))
    assert numerics_probe(torch.device("cpu"), bf16) == expected


def test_the_probe_works_in_a_script_whose_default_dtype_is_bfloat16() -> None:
    torch.set_default_dtype(torch.bfloat16)
    try:
        assert len(numerics_probe(torch.device("cpu"), False)) == 16
    finally:
        torch.set_default_dtype(torch.float32)
