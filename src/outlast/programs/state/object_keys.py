"""The keys under which checkpoints and fingerprints store stateful objects, such as `0.AdamW`."""

from collections import Counter
from collections.abc import Sequence
from typing import Any

from torch.nn.parallel import DistributedDataParallel


def object_label(obj: object) -> str:
    """Return the label that identifies an object's class in stored keys.

    This is the class name, unless the class itself declares `_outlast_label`. Outlast's stateful classes do, so that
    renaming them doesn't change the checkpoint format. A declared label must never change.
    """
    return vars(type(obj)).get("_outlast_label", type(obj).__name__)


def unique_labels(class_names: Sequence[str]) -> list[str]:
    """Make class names unique by numbering all but the last occurrence of each: `SGD#1`, `SGD#2`, `SGD`."""
    total = Counter(class_names)
    seen = Counter[str]()
    out = list[str]()
    for name in class_names:
        seen[name] += 1
        out.append(name if seen[name] == total[name] else f"{name}#{seen[name]}")
    return out


def object_key(position: int, obj: object) -> str:
    """Return an object's checkpoint key, such as `0.AdamW`, from its position after the model in `outlast.run`."""
    return f"{position}.{object_label(obj)}"


def named_objects(model: Any, others: Sequence[Any]) -> dict[str, Any]:
    """Return the arguments of `outlast.run` by their checkpoint keys, without DDP's wrappers."""
    named = {"model": model} | {object_key(i, o): o for i, o in enumerate(others)}
    return {key: o.module if isinstance(o, DistributedDataParallel) else o for key, o in named.items()}
