"""Patches that let torchtitan 0.3.0 train on CPU: those of examples/titan/cpu.py, and three for benchmarks."""

import os

import torch.nn.functional as F
from torchtitan.components.checkpointer.base import ModelWrapper
from torchtitan.models.common.decoder import Decoder

from outlast.examples.titan import cpu as titan_cpu


def causal_attention(self, *qkv, scale=None, enable_gqa=False, **unused):
    """Use the causal SDPA kernel, as outlast's model does, instead of the example's slow dense masks."""
    heads_first = [tensor.transpose(1, 2) for tensor in qkv]
    out = F.scaled_dot_product_attention(*heads_first, is_causal=True, scale=scale, enable_gqa=enable_gqa)
    return out.transpose(1, 2)


def with_rounded_weight(function):
    """Round a layer's weight to bfloat16 and back, which makes autograd round its gradient in the same way."""
    return lambda inputs, weight, *args, **kwargs: function(inputs, weight.bfloat16().float(), *args, **kwargs)


if os.environ["PEER_MIXED_PRECISION"] == "1":  # real bfloat16 kernels are 20 times slower on CPUs that emulate them
    F.linear = with_rounded_weight(F.linear)
    F.embedding = with_rounded_weight(F.embedding)

titan_cpu.FLEX_ATTENTION.forward = causal_attention
Decoder.get_attention_masks = lambda *args, **kwargs: None

# This fixes a race in torchtitan's favor, which is not specific to CPU. To serve a heal, torchft's quorum thread calls
# `state_dict()`, which reshards the FSDP model during the forward pass and can crash the donor. The cached state dict
# shares storage with the parameters, so it is always current.
ModelWrapper.state_dict = lambda wrapper: wrapper.cached_state_dict
