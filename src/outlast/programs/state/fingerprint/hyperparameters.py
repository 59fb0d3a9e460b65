"""Hyperparameters as readable fingerprint entries, without the values that vary between runs of the same command."""

import dataclasses
import inspect
import os
import re
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from enum import Enum
from typing import Any

import numpy as np
import torch
import xxhash
from torch import Tensor, nn

from outlast.core.gradients.numerics.tensor_hash import tensor_bytes
from outlast.programs.state.fingerprint.defaults import defaults_for
from outlast.utils.messages import credentials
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
_COLLECTIONS = (list, tuple, set, frozenset)
_NO_ENTRY = "no entry"

View = Callable[[str, Any], Any]
"""Given a setting's name and value, returns the value from which its entry is made."""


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


def is_path(text: str) -> bool:
    """Return whether a string begins with a directory of this host. Unlike `is_volatile`, this allows spaces."""
    directory = re.match(r"(/?[^/\n]{1,255})/[^\n]*\Z", text)
    return bool(directory) and os.path.isdir(directory[1])  # noqa: PTH112  (`Path` raises for some texts)


def unredacted(name: str, value: Any) -> Any:
    """Return a value as it is, and take note of its secrets. This `View` is never stored."""
    for item in value if type(value) in _COLLECTIONS else [value]:
        credentials.remember(name, item)
    return value


def without_secrets(name: str, value: Any, depth: int = 0) -> Any:
    """Return a value in which all secrets look the same. Fingerprints have this `View`."""
    if type(value) in _COLLECTIONS and depth < MAX_DEPTH:
        return type(value)(without_secrets(name, item, depth + 1) for item in value)
    if not isinstance(value, str):
        return value
    credentials.remember(name, value)
    return credentials.redact_setting(value, credentials.is_credential_setting(name, value))


def loosely(name: str, value: Any) -> Any:
    """Return a value in which neither paths nor the order of names count. `EntryNotes.loose` has this `View`."""
    value = without_secrets(name, value)
    if isinstance(value, os.PathLike) or (isinstance(value, str) and (is_volatile("", value) or is_path(value))):
        return _NO_ENTRY
    if type(value) in (list, tuple) and all(isinstance(item, str) for item in value):
        return sorted(item for item in value if not is_path(item))
    return value


def settings_entries(
    name: str, value: Any, depth: int = 0, left_out: dict[str, Any] | None = None, view: View = without_secrets
) -> dict[str, str]:
    """Flatten a possibly nested hyperparameter into fingerprint entries, such as `hparams.penalty` -> `3.0`.

    The values that get no entry are added to `left_out`.
    """
    left_out = {} if left_out is None else left_out
    value = view(name, value)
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
        return settings_entries(name, value.tolist(), depth + 1, left_out, view)
    if (children := _children(value)) is None:
        return {name: class_name(value)}
    out: dict[str, str] = {}
    for key, child in children:
        out |= settings_entries(f"{name}.{key}", child, depth + 1, left_out, view)
    return out if len(out) <= MAX_ITEMS else {name: f"#{short_hash(map(repr, sorted(out.items())))}"}


def default_settings(name: str, value: Any, depth: int = 0) -> set[str]:
    """Return the names of the fields in a possibly nested hyperparameter that have the default of their class."""
    children = None if depth > MAX_DEPTH or describe(value) is not None else _children(value)
    names = set[str]()
    defaults = defaults_for(value)
    for key, child in children or ():
        if key in defaults and _is_equal(child, defaults[key]):
            names.add(f"{name}.{key}")
        else:
            names |= default_settings(f"{name}.{key}", child, depth + 1)
    return names


def _is_equal(value: Any, default: Any) -> bool:
    """Return whether a value is equal to a default, if that is a plain value or an empty dictionary."""
    if isinstance(value, Mapping) and isinstance(default, Mapping):
        return not (value or default)
    return describe(default) is not None and describe(value) == describe(default)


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


def module_entries(
    modules: Sequence[nn.Module], left_out: dict[str, Any] | None = None, view: View = without_secrets
) -> dict[str, str]:
    """Return fingerprint entries for a model's layer classes and their settings, such as `Dropout.p` -> `0.1`."""
    left_out = {} if left_out is None else left_out
    layers = [layer for module in modules for layer in _layers(module)]
    values: dict[str, list[str]] = {}
    for _, layer in layers:
        for name, attribute in _settings_of(layer):
            value = view(f"{class_name(layer)}.{name}", attribute)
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


def loosely_in_layer(name: str, value: Any) -> Any:
    """Like `loosely`, for the attributes of layers, of which only plain values get an entry."""
    return _NO_ENTRY if describe(value) is None else loosely(name, value)


def default_layer_settings(modules: Sequence[nn.Module]) -> set[str]:
    """Return the keys of `module_entries` whose attribute has its constructor's default in all layers of its class."""
    is_default: dict[str, bool] = {}
    for layer in (layer for module in modules for _, layer in _layers(module)):
        defaults = defaults_for(layer)
        for name, value in _settings_of(layer):
            key = f"{class_name(layer)}.{name}"
            is_default[key] = is_default.get(key, True) and name in defaults and _is_equal(value, defaults[name])
    return {key for key, found in is_default.items() if found}


def _settings_of(layer: nn.Module) -> Iterator[tuple[str, Any]]:
    for name, value in vars(layer).items():
        if not (name.startswith("_") or name in NOT_SETTINGS or hasattr(nn.Module, name)):
            yield name, value


def _layers(module: nn.Module) -> Iterator[tuple[str, nn.Module]]:
    """Yield the submodules by sorted path, without the wrappers of compilation and activation checkpointing."""
    found = [(unwrapped_name(path), layer) for path, layer in module.named_modules() if unwrap(layer) is layer]
    yield from sorted(found, key=lambda pair: pair[0])
