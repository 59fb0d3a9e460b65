"""Hashes of a torchtitan job's dataset files and tokenizer, which don't depend on where the files are."""

import dataclasses
import glob
import os
import re
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import xxhash

from outlast.programs.state.fingerprint.dataset import MAX_COST, TOO_LARGE, DatasetDigest

MAX_BYTES = 1 << 26
"""How much of a dataset is read. Of a larger one, blocks at equal distances are."""
BLOCK_BYTES = 1 << 16
MAX_FILES = 1024
"""How many of a dataset's files are opened."""
LOCAL_FILES = "local files"
"""Replaces a location in the loader's settings if the files there are hashed."""

_LOCATION = re.compile(r"(^|_)(paths?|files?|patterns?|dirs?|folder|root)$")
_GENERATED = re.compile(r"^(\.|__)|cache")
_DATA_FILE = re.compile(r"\.(jsonl?|parquet|arrow|txt|[ct]sv|bin|np[yz]|tar|gz|zstd?|bz2|xz|zip)$")


def fingerprint_data(trainer: Any, first_batches: int) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the `hashed` and `settings` of `FingerprintEntries` for a trainer's data, given a hash of its start."""
    config = _with_default_path(trainer.config.dataloader)
    dataset = [hash_files(list(data_files(config))), first_batches]
    hashed = {"dataset": dataset, "tokenizer": describe_tokenizer(trainer.tokenizer)}
    return hashed, {"dataloader": data_settings(config)}


def digest_files(trainer: Any) -> DatasetDigest:
    """Return a hash of all of a trainer's data files, if `fingerprint_data` only samples them and that is quick."""
    if not (files := list(data_files(_with_default_path(trainer.config.dataloader)))):
        return DatasetDigest("", "the config names no local files")
    num_bytes = sum(file.stat().st_size for file in files)
    if num_bytes > MAX_COST or len(files) > MAX_FILES:
        return DatasetDigest("", TOO_LARGE)
    return DatasetDigest(hash_files(files, MAX_COST) if num_bytes > MAX_BYTES else "")


def _with_default_path(config: Any) -> dict[str, Any]:
    """Return a loader config's fields, with the paths that torchtitan 0.3 has registered for its named datasets."""
    fields = _fields(config) or {}
    registry = getattr(sys.modules.get("torchtitan.hf_datasets.text_datasets"), "DATASETS", {})
    if isinstance(name := fields.get("dataset"), str) and name.lower() in registry and not fields.get("dataset_path"):
        fields["dataset_path"] = registry[name.lower()].path
    if isinstance(sources := fields.get("sources"), list):
        fields["sources"] = [_with_default_path(source) or source for source in sources]
    return fields


def data_settings(config: Any, name: str = "") -> Any:
    """Return a loader's config as plain containers, without locations and without what only affects speed."""
    if (fields := _fields(config)) is not None:
        ignored = {"persistent_workers", "pin_memory", "prefetch_factor", "read_options", "num_prefetch_microbatches"}
        return {key: data_settings(value, key) for key, value in fields.items() if key not in ignored}
    if isinstance(config, list | tuple):
        return [data_settings(item, name) for item in config]
    is_local = isinstance(config, str | Path) and _LOCATION.search(name) and _matches(config)
    return LOCAL_FILES if is_local else config


def data_files(config: Any, is_location: bool = False) -> Iterator[Path]:
    """Yield the local data files that a loader's config names, in an order that doesn't depend on their directory."""
    if (fields := _fields(config)) is not None:
        for key, value in fields.items():
            if "cache" not in key:
                yield from data_files(value, is_location or bool(_LOCATION.search(key)))
    elif isinstance(config, list | tuple):
        for item in config:
            yield from data_files(item, is_location)
    elif is_location and isinstance(config, str | Path):
        for match in _matches(config):
            yield from _files_in(match) if Path(match).is_dir() else [Path(match)]


def _matches(pattern: str | Path) -> list[str]:
    return sorted(glob.glob(str(pattern), recursive=True))  # noqa: PTH207  # Path.glob rejects absolute patterns


def _fields(config: Any) -> dict[str, Any] | None:
    if dataclasses.is_dataclass(config) and not isinstance(config, type):
        return {field.name: getattr(config, field.name, None) for field in dataclasses.fields(config)}
    return {str(key): value for key, value in config.items()} if isinstance(config, Mapping) else None


def _files_in(folder: str) -> Iterator[Path]:
    for parent, folders, names in os.walk(folder):
        folders[:] = sorted(name for name in folders if not _GENERATED.search(name))
        visible = sorted(name for name in names if not _GENERATED.search(name))
        yield from (Path(parent, name) for name in visible if _DATA_FILE.search(name))


def hash_files(files: list[Path], max_bytes: int = MAX_BYTES) -> str:
    """Return a hash of the files' sizes and of up to about `max_bytes` of their contents."""
    sizes = [file.stat().st_size for file in files]
    h = xxhash.xxh3_64(repr(sizes).encode())
    opened = list(zip(files, sizes, strict=True))[:: -(-len(files) // MAX_FILES) or 1]
    stride = BLOCK_BYTES * max(1, -(-sum(size for _, size in opened) // max_bytes))
    for path, size in opened:
        with path.open("rb") as file:
            for offset in range(0, size, stride):
                file.seek(offset)
                h.update(file.read(BLOCK_BYTES))
    return h.hexdigest()


def describe_tokenizer(tokenizer: Any) -> list[Any]:
    """Return what determines a tokenizer's output. For one of another kind, the first batch has to stand in."""
    inner = getattr(tokenizer, "tokenizer", None)
    rules = xxhash.xxh3_64_hexdigest(inner.to_str().encode()) if hasattr(inner, "to_str") else None  # pyright: ignore
    return [rules, getattr(tokenizer, "bos_id", None), getattr(tokenizer, "eos_id", None)]
