"""TF32 counts as a source of rounding only where it is used."""

import torch
from torch import nn

from outlast.core.gradients.numerics.microbatch_summary import observing_precision


def epsilons_with_tf32():
    found, x = [], torch.ones(1, 2, 2, device="cuda")
    with observing_precision(found.append):
        for allows_tf32 in (False, True):
            torch.backends.cuda.matmul.allow_tf32 = allows_tf32
            nn.Linear(2, 2).cuda()(x).sum().backward()
        torch.backends.cuda.matmul.allow_tf32 = False
        nn.Conv1d(2, 2, 1).cuda()(x).sum().backward()  # cuDNN uses TF32 by default
    return found


def test_tf32_counts_where_it_is_used(gpu, tmp_path):
    assert gpu.call(epsilons_with_tf32, cwd=tmp_path).value == [2**-23, 2**-10, 2**-10]
