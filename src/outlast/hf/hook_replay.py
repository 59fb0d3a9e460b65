"""Helpers for rerunning a callback hook after a resume without applying its effect on the training state twice."""

import copy
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from torch import Tensor, nn

from outlast.parallel.parallelize import local


@contextmanager
def preserved(model: nn.Module, optimizer: Any, others: Sequence[Any], num_groups: int) -> Iterator[None]:
    """Context manager that undoes all changes to the training state, from a copy that it keeps in host memory.

    Args:
        model: The model whose trained parameters, buffers and `requires_grad` flags are preserved.
        optimizer: The model's optimizer.
        others: Small objects with `state_dict` and `load_state_dict`.
        num_groups: The number of parameter groups left within the block, so that a hook can add the others again.
    """
    flags = [(p, p.requires_grad) for p in model.parameters()]
    groups = [(group, {**group, "params": [*group["params"]]}) for group in optimizer.param_groups]
    state = {p: dict(values) for p, values in optimizer.state.items()}
    tensors = [*(p for p, is_trained in flags if is_trained or p in state), *model.buffers()]
    tensors += [value for values in state.values() for value in values.values() if isinstance(value, Tensor)]
    copies = [local(t.detach()).to("cpu", copy=True) for t in tensors]
    states = [copy.deepcopy(other.state_dict()) for other in others]
    del optimizer.param_groups[num_groups:]
    yield
    for t, values in zip(tensors, copies, strict=True):
        local(t.detach()).copy_(values)
    for p, is_trained in flags:
        p.requires_grad_(is_trained)
    for group, values in groups:
        group.clear()
        group.update(values)
    optimizer.param_groups[:] = [group for group, _ in groups]
    optimizer.state.clear()
    optimizer.state.update(state)
    for other, values in zip(others, states, strict=True):
        other.load_state_dict(values)
