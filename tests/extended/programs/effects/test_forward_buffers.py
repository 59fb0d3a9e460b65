"""Buffers that a forward pass writes: recording each microbatch and applying the records equals plain PyTorch."""

import torch
from torch import nn

from tests.unit.programs.effects.test_forward_buffers import compare, once


def test_a_compiled_model_is_traced_once():
    instance_norm = nn.InstanceNorm1d(4, affine=True, track_running_stats=True)
    model = nn.Sequential(nn.BatchNorm1d(4), instance_norm, nn.Tanh(), instance_norm)
    torch.compiler.reset()
    compiled = torch.compile(model, backend="aot_eager", fullgraph=True)

    def microbatch(m, x):
        once(compiled if m is model else m, x)
        torch.compiler.set_stance("fail_on_recompile")

    with torch.compiler.set_stance("default"):
        compare(model, microbatch, (3, 4, 5))
