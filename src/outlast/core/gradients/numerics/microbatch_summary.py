"""Measures a microbatch for `rounding`: the precision of its forward pass, and a few sums of its gradient."""

import sys
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, suppress
from typing import Any

import torch
from torch import Tensor

from outlast.core.gradients.numerics.flat_gradients import flatten_gradient
from outlast.core.gradients.numerics.rounding import NUM_SUMS
from outlast.utils.patching import replaced

_TF32_EPSILON = 2.0**-10


def gradient_sums(grad: Tensor) -> Tensor:
    """Return a gradient's squared norm, followed by `NUM_SUMS` sums of its elements, on the CPU. Results add up."""
    flat = flatten_gradient(grad)
    end = len(flat) // NUM_SUMS * NUM_SUMS
    dtype = torch.promote_types(flat.dtype, torch.float32)
    rows = flat[:end].view(-1, NUM_SUMS)
    rest = flat[end:]
    norms = torch.cat([torch.linalg.vector_norm(rows, dim=1, dtype=dtype), rest]).double()
    sums = rows.sum(0, dtype=dtype) + torch.nn.functional.pad(rest, (0, NUM_SUMS - len(rest)))
    return torch.cat([norms.square().sum(0, keepdim=True), sums]).cpu()


def num_compilations() -> int:
    """Return how many frames `torch.compile` has compiled in this process."""
    return dynamo.counters["frames"]["ok"] if (dynamo := sys.modules.get("torch._dynamo.utils")) else 0


def lowest_epsilon(dtypes: Iterable[object]) -> float:
    """Return the machine epsilon of the coarsest of bfloat16 and float16 among some dtypes, or else float32's."""
    return max(torch.finfo(each).eps for each in {torch.bfloat16, torch.float16} & {*dtypes} | {torch.float32})


def observing_precision(report: Callable[[float], None]) -> AbstractContextManager[None]:
    """Return a context manager that reports the machine epsilon of each graph on which backward runs.

    Unlike a hook or a dispatch mode, reading the autograd graph changes nothing that `torch.compile` generates.
    """
    original = torch.autograd.backward
    inspect: Any = torch.compiler.disable(graph_epsilon) if "torch._dynamo" in sys.modules else graph_epsilon

    def backward(tensors: Any, *args: Any, **kwargs: Any) -> None:
        report(inspect(tensors if isinstance(tensors, list | tuple) else [tensors]))
        original(tensors, *args, **kwargs)

    return replaced(torch.autograd, "backward", backward)


def graph_epsilon(outputs: Iterable[Any]) -> float:
    """Return the machine epsilon of the lowest precision in the autograd graph of some tensors."""
    nodes: list[Any] = [getattr(output, "grad_fn", None) for output in outputs]
    backends: Any = torch.backends
    seen = set[Any]([None])
    dtypes = set[object]()
    has_tf32 = False
    for node in nodes:
        if node not in seen:
            seen.add(node)
            nodes += (parent for parent, _ in node.next_functions)
            dtypes |= {each.dtype for each in node._input_metadata}
            # A compiled region is one node, whose saved tensors show its precision. Older torch doesn't expose them.
            with suppress(RuntimeError, AttributeError):
                dtypes |= {getattr(each.data, "dtype", None) for each in getattr(node, "_raw_saved_tensors", ())}
            is_convolution = type(node).__name__.startswith("ConvolutionBackward")
            flags = backends.cudnn.conv if is_convolution else backends.cuda.matmul
            has_tf32 |= flags.fp32_precision == "tf32" and any(x.device.type == "cuda" for x in node._input_metadata)
    return max(lowest_epsilon(dtypes), _TF32_EPSILON * has_tf32)
