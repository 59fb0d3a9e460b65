"""Hyperparameters as readable fingerprint entries, without the values that vary between runs of the same command."""

import dataclasses
import inspect
import os
import re
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from enum import Enum
from typing import Any

import numpy as np
import torch
import xxhash
from torch import Tensor, nn

from outlast.gradients.numerics.tensor_hash import tensor_bytes
from outlast.utils.module_wrappers import unwrap, unwrapped_name
from outlast.utils.user_sources import is_user_module

MAX_CHARS = 80
"""The longest fingerprint value that is not abbreviated. Fingerprints are sent to the lighthouse, so must be small."""
MAX_ITEMS = 256
"""A container with more items than this becomes a single fingerprint entry, instead of one per item."""
MAX_DEPTH = 8

_ENVIRONMENT = re.compile(
    r"(^|_)(pid|port|timestamp|devices?|gpus?|workers|verbose|debug|inplace|resume|world_size|replica_id|job_id"
    r"|(local|global|node)_rank|(gradient|activation)_checkpointing)$"
)
"""Names of settings that determine where or how a program runs, but not what it computes."""
_LABEL = re.compile(
    r"(^|_)(paths?|dirs?|directory|folder|file|filename|root|ur[il]|host|hostname|date|id|uuid|version"
    r"|(run|exp|experiment|job|trial)_?name)$"
)
"""Matches the names of string settings that identify a location or a launch, which fingerprints omit."""
_GENERATED = re.compile(
    r"^\S*[/\\]\S*$|^/|0x[0-9a-f]{6}|\d{4}[-_]\d\d[-_]\d\d|\d\d[-_:]\d\d[-_:]\d\d|\d\d:\d\d|(?<![\d.])\d{8}"
    r"|(?<![0-9a-z.])(?=[a-f]*\d)[0-9a-f]{8}"
)
"""Matches paths, addresses, dates, times and random identifiers, which fingerprints omit."""
_CLOCK = re.compile(r"(^|_)(time|start|started|t0|tic|clock|now|created|last)(_|$)")
NOT_SETTINGS = (
    *("training", "inplace", "gradient_checkpointing", "peft_version"),
    "base_model_name_or_path",  # the base model's weights are compared instead
    "allow_zero_length_dataloader_with_multiple_devices",
)
"""Attributes of libraries' modules that are neither compared nor listed as omitted."""
_CONFIG_CLASS = re.compile(r"(Config|Args|Arguments|Params|Settings|Options|Namespace)$")


def is_timestamp(value: object) -> bool:
    """Return whether a value is a Unix time within a day of now, in seconds, milli-, micro- or nanoseconds."""
    now = time.time()
    return isinstance(value, int | float) and any(
        (now - 86400) * unit < value < (now + 86400) * unit for unit in (1, 1e3, 1e6, 1e9)
    )


def is_volatile(name: str, value: object) -> bool:
    """Return whether a setting looks specific to one launch, such as a path, port or time, by its name or value."""
    name = name.rpartition(".")[2].lower()
    if isinstance(value, str):
        return bool(_ENVIRONMENT.search(name) or _LABEL.search(name) or _GENERATED.search(value))
    is_clock_reading = isinstance(value, float) and len(repr(value)) > 9 and _CLOCK.search(name)
    is_unset_label = value is None and _LABEL.search(name)
    return bool(_ENVIRONMENT.search(name) or is_clock_reading or is_unset_label or is_timestamp(value))


def short_hash(parts: Iterable[str | bytes | memoryview]) -> str:
    """Return 16 hex digits that depend on all parts and their order."""
    h = xxhash.xxh3_64()
    for part in parts:
        h.update(xxhash.xxh3_64_digest(part.encode(errors="backslashreplace") if isinstance(part, str) else part))
    return h.hexdigest()


def abbreviate(text: str) -> str:
    """Shorten a text longer than `MAX_CHARS` to a prefix and a hash of the full text."""
    return text if len(text) <= MAX_CHARS else f"{text[: MAX_CHARS - 24]}... #{short_hash([text])}"


def class_name(value: object) -> str:
    """Return the name of a value's class, as it was before `fully_shard` renamed it."""
    return re.sub(r"^FSDP(?=[A-Z])", "", type(value).__name__)


def describe(value: Any, depth: int = 0) -> str | None:
    """Return a plain value, or a sequence or set of them, as process-independent text; None for other values."""
    match value:
        case Enum():
            return f"{type(value).__name__}.{value.name}"
        case np.generic() if isinstance(item := value.item(), int | float | complex | str):
            return repr(item)
        case None | int() | float() | complex() | str() | torch.dtype():
            return repr(value)
        case list() | tuple() | set() | frozenset() if depth < MAX_DEPTH:
            items = [describe(item, depth + 1) for item in value if not is_volatile("", item)]
            if None in items:
                return None
            texts = [*filter(None, items)]
            return f"[{', '.join(texts if isinstance(value, Sequence) else sorted(texts))}]"
        case _:
            return getattr(value, "__name__", None) if inspect.isroutine(value) or inspect.isclass(value) else None


def settings_entries(name: str, value: Any, depth: int = 0, left_out: dict[str, Any] | None = None) -> dict[str, str]:
    """Flatten a possibly nested hyperparameter into fingerprint entries, such as `hparams.penalty` -> `3.0`.

    The values that get no entry are added to `left_out`.
    """
    left_out = {} if left_out is None else left_out
    if is_volatile(name, value) or isinstance(value, os.PathLike) or depth > MAX_DEPTH:
        left_out[name] = value
        return {}
    if (text := describe(value)) is not None:
        if isinstance(value, list | tuple | set):
            left_out |= {f"{name}[…]": item for item in value if is_volatile("", item)}
        return {name: abbreviate(text)}
    if isinstance(value, Tensor):
        return {name: f"#{short_hash([tensor_bytes(value)])}"}
    if isinstance(value, np.ndarray):
        return settings_entries(name, value.tolist(), depth + 1, left_out)
    if (children := _children(value)) is None:
        return {name: class_name(value)}
    out: dict[str, str] = {}
    for key, child in children:
        out |= settings_entries(f"{name}.{key}", child, depth + 1, left_out)
    return out if len(out) <= MAX_ITEMS else {name: f"#{short_hash(map(repr, sorted(out.items())))}"}


def _children(value: Any) -> Iterable[tuple[Any, Any]] | None:
    if isinstance(value, Mapping):
        return ((key if isinstance(key, str) else describe(key), child) for key, child in value.items())
    if isinstance(value, Sequence) and not isinstance(value, bytes | range):
        return enumerate(value)
    if dataclasses.is_dataclass(value):
        return ((f.name, getattr(value, f.name, None)) for f in dataclasses.fields(value))
    if _CONFIG_CLASS.search(type(value).__name__) and hasattr(value, "__dict__"):
        return ((key, child) for key, child in vars(value).items() if not key.startswith("_"))
    return None


def module_entries(modules: Sequence[nn.Module], left_out: dict[str, Any] | None = None) -> dict[str, str]:
    """Return fingerprint entries for a model's layer classes and their settings, such as `Dropout.p` -> `0.1`."""
    left_out = {} if left_out is None else left_out
    layers = [layer for module in modules for layer in _layers(module)]
    values: dict[str, list[str]] = {}
    for _, layer in layers:
        for name, value in vars(layer).items():
            skipped = name.startswith("_") or name in NOT_SETTINGS or hasattr(nn.Module, name)
            if skipped:
                continue
            if is_volatile(name, value):
                if is_user_module(type(layer).__module__) or is_timestamp(value):  # otherwise the library has set it
                    left_out[f"{class_name(layer)}.{name}"] = value
            elif (text := describe(value)) is not None:
                values.setdefault(f"{class_name(layer)}.{name}", []).append(text)
    counts = Counter(class_name(layer) for _, layer in layers)
    summary = ", ".join(f"{count} {name}" for name, count in sorted(counts.items()))
    order = short_hash(f"{path} {class_name(layer)}" for path, layer in layers)
    out = {key: abbreviate(texts[0] if len(set(texts)) == 1 else ", ".join(texts)) for key, texts in values.items()}
    return {**dict(sorted(out.items())), "layers": f"{abbreviate(summary)} (order #{order[:8]})"}


def _layers(module: nn.Module) -> Iterator[tuple[str, nn.Module]]:
    """Yield the submodules by sorted path, without the wrappers of compilation and activation checkpointing."""
    found = [(unwrapped_name(path), layer) for path, layer in module.named_modules() if unwrap(layer) is layer]
    yield from sorted(found, key=lambda pair: pair[0])
