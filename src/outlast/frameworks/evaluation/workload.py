"""What a framework provides so that its evaluation can be divided."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from torch.utils.data import DataLoader

from outlast.programs.effects.record import EffectRecord


@dataclass(frozen=True)
class EvaluationWork:
    """One pass of a framework's evaluation loop over a loader.

    Attributes:
        label: Tells the pass from others that the same code starts, as the prefix of its metrics does.
        loader: The loader, for which `is_indexed` must be true.
        compute: Given a batch's index and the batch, computes it ahead. It adds the result and the framework's own
            effects to the record, instead of applying them.
        weights: The result of `EvaluationDivider.hash_weights`. Only workers that have the same share their results.
        limit: The most batches to evaluate.
        roots: Objects that a batch may change, besides those that the run tracks, by name.
        owners: Likewise, but only their own attributes are compared.
        obstacle: Why no batch can be computed ahead, if that is known in advance.
    """

    label: str
    loader: "DataLoader[Any]"
    compute: Callable[[int, Any, EffectRecord], None]
    weights: str
    limit: int | None = None
    roots: Mapping[str, Any] = field(default_factory=dict)
    owners: Mapping[str, Any] = field(default_factory=dict)
    obstacle: str = ""
