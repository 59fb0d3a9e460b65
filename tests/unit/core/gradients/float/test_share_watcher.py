"""Only FSDP2's own uses of `p.grad` count as autograd's, so any other keeps a share from being split."""

from typing import Any
from unittest.mock import Mock

import pytest
import torch

from outlast.core.gradients.float.share_watcher import ShareWatcher
from outlast.core.parallel import Ranks
from outlast.programs.api.adapters.gradient_sync import is_called_by_fsdp

FSDP = "torch.distributed.fsdp._fully_shard._fsdp_collectives"


def function_in(module: str, source: str, **variables: Any) -> Any:
    return eval(source, {"__name__": module, **variables})


@pytest.mark.parametrize(("module", "is_noted"), [(FSDP, False), ("outlast.core.hook", True), ("__main__", True)])
def test_a_hook_that_fsdp_calls_is_not_taken_for_fsdp(module: str, is_noted: bool) -> None:
    p = torch.nn.Parameter(torch.ones(2))
    watcher = ShareWatcher([p], Mock(is_stale=False, running=None), Ranks(), ())
    watcher.is_autograd_access = is_called_by_fsdp
    read = function_in(module, "lambda: p.grad", p=p)
    loss = p.sum()
    loss.register_hook(function_in(FSDP, "lambda _: read()", read=read))
    piece = Mock()
    with watcher.watching(lambda: None, None, piece):
        loss.backward()
    assert piece.on_use.called == is_noted
