"""A hash of the samples that a dataset stores, computed without running the user's transforms.

The hash is part of stored fingerprints, so its definition is a format, and so are this module's constants. It depends
only on the samples, their order and the parts of a `ConcatDataset`, and not on the host, or on how the samples are
chunked, cached or selected. The same holds for the decision to hash only some of them.
"""

import array
import dataclasses
import re
from collections import UserDict
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from importlib import import_module
from pathlib import PurePath
from typing import Any, NamedTuple

import numpy as np
import torch
import xxhash
from numpy.typing import NDArray
from torch import Tensor
from torch.utils.data import ConcatDataset, DataLoader, Dataset, IterableDataset, Subset, TensorDataset

from outlast.core.gradients.numerics.tensor_hash import tensor_bytes
from outlast.programs.data.prepared_loader import PreparedLoader
from outlast.programs.state.fingerprint.hyperparameters import is_path

MAX_COST = 1 << 30
"""The largest dataset that is hashed whole, in bytes. The time spent on each object counts as further bytes."""
_NUMBER_COST = 32
_VALUE_COST = 1024
_ARROW_ROW_COST = 2048
_TENSOR_COST = 3072
_PROBED_ROWS = 64
_SAMPLED_ROWS = 1024
"""The most samples that are hashed of a dataset beyond `MAX_COST`."""
_BATCH_ROWS = 256
_MAX_COLUMNS = 32
_ABSOLUTE_PATH = re.compile(r"/\S*/(\S*)")
"""Only the last component of such a string is hashed, because a cache may be elsewhere on the next host."""
TOO_LARGE = "it is too large to hash at each start"
HAS_ABSOLUTE_PATHS = "only the file names in its absolute paths are compared, since directories may differ by host"

Indices = NDArray[np.int64]


class DatasetDigest(NamedTuple):
    """What is known of a run's training data.

    Attributes:
        digest: A hash of the samples that could be read, or "" if there are none.
        why_partial: A clause that says why it doesn't cover all samples, or "" if it does.
        length: The number of samples in the datasets that could be read, unless the fingerprint has it elsewhere.
        attributes: A hash of the other datasets' attributes that have one entry for each sample, or "". It is part
            of the job's description, because stored fingerprints lack it.
        moved: If the samples have relative paths or paths with spaces, the digest without their directories.
    """

    digest: str
    why_partial: str = ""
    length: int | None = None
    attributes: str = ""
    moved: "DatasetDigest | None" = None


class _UnreadableError(Exception):
    """Raised for an object whose contents only its own code can produce."""

    def __init__(self, value: object) -> None:
        super().__init__(f"outlast can't tell what the class {type(value).__name__} stores")


def digest_datasets(loaders: Sequence[Any]) -> DatasetDigest:
    """Return the digest of some loaders, datasets or sequences of batches."""
    probed_texts: list[str] = []
    digest = _digest(loaders, probed_texts, omits_directories=False)
    if any(map(is_path, probed_texts)):
        return digest._replace(moved=_digest(loaders, [], omits_directories=True))
    return digest


def _digest(loaders: Sequence[Any], probed_texts: list[str], omits_directories: bool) -> DatasetDigest:
    """Return the digest of some loaders. See `_Hasher` for the other arguments."""
    digests = list[bytes]()
    attributes = list[bytes]()
    length = 0
    reasons = list[str]()
    for loader in (PreparedLoader(each).plain for each in loaders):
        dataset: Any = loader.dataset if isinstance(loader, DataLoader) else loader
        try:
            digest, reason = _hash_rows(dataset, partial(_Hasher, omits_directories), probed_texts)
        except (_UnreadableError, RecursionError) as e:
            reasons.append("its samples refer to each other" if isinstance(e, RecursionError) else str(e))
            with suppress(Exception):  # a user's `__len__` may raise anything
                attributes.append(_hash_rows(dataset, partial(_AttributeHasher, omits_directories), probed_texts)[0])
            continue
        digests.append(digest)
        length += len(dataset)
        reasons.append(reason)
    why_partial = "; ".join(dict.fromkeys(filter(None, reasons)))
    return DatasetDigest(_combine(digests), why_partial, length if digests else None, _combine(attributes))


def _combine(digests: Sequence[bytes]) -> str:
    return xxhash.xxh3_64_hexdigest(b"".join(digests)) if digests else ""


def _hash_rows(dataset: Any, hasher: "Callable[..., _Hasher]", probed_texts: list[str]) -> tuple[bytes, str]:
    """Return a dataset's hash, and why that is partial, or "". A few rows show whether the dataset is too large."""
    hasher().add_rows(dataset, np.arange(0))  # first, because an unreadable dataset may have no length
    length = len(dataset)
    probed = _evenly_spaced(length, _PROBED_ROWS)
    affordable = MAX_COST * len(probed) // max(hasher(probed_texts).of(dataset, probed).cost, 1)
    count = length if length <= affordable else max(1, min(affordable, _SAMPLED_ROWS))
    hashed = hasher().of(dataset, _evenly_spaced(length, count))
    return hashed.hash.digest(), TOO_LARGE if count < length else hashed.why_partial


def _evenly_spaced(length: int, count: int) -> Indices:
    count = min(length, count)
    return np.arange(count) * length // max(count, 1)


def _reads_like(dataset: Any, kind: type) -> bool:
    """Return whether a dataset is of a class, or of a subclass that doesn't change what it returns."""
    names = ("__getitem__", "__getitems__", "__len__")
    return all(getattr(type(dataset), name, None) is getattr(kind, name, None) for name in names)


class _Hasher:
    """Hashes samples, and adds up what that costs in bytes.

    Args:
        omits_directories: Whether to reduce all paths to their file names, and not only those like `_ABSOLUTE_PATH`.
        texts: If given, receives the other strings that have a slash.
    """

    def __init__(self, omits_directories: bool, texts: list[str] | None = None) -> None:
        self._omits_directories = omits_directories
        self._texts = texts
        self.hash = xxhash.xxh3_64()
        self.cost = 0
        self.why_partial = ""
        self._tables: dict[int, Any] = {}
        """The id of a Hugging Face dataset -> a view of it without formats and transforms."""

    def of(self, dataset: Any, indices: Indices) -> "_Hasher":
        for start in range(0, len(indices), _BATCH_ROWS):
            self.add_rows(dataset, indices[start : start + _BATCH_ROWS])
        return self

    def add_rows(self, dataset: Any, indices: Indices) -> None:
        if _reads_like(dataset, Subset):
            self.cost += _VALUE_COST * len(indices)
            selected = np.array([int(dataset.indices[i]) for i in indices.tolist()], dtype=np.int64)
            self.add_rows(dataset.dataset, selected % len(dataset.dataset) if len(selected) else selected)
        elif _reads_like(dataset, ConcatDataset):
            parts = np.searchsorted(dataset.cumulative_sizes, indices, "right")
            starts = [0, *dataset.cumulative_sizes]
            self._add_value(parts)
            for part in np.unique(parts).tolist():
                self.add_rows(dataset.datasets[part], indices[parts == part] - starts[part])
        elif _reads_like(dataset, TensorDataset):
            for tensor in dataset.tensors:
                self.add_rows(tensor, indices)
        elif _is_dense(dataset):
            self._add_value(dataset.detach()[torch.from_numpy(indices)])
        elif type(dataset) in (np.ndarray, np.memmap):
            self._add_value(dataset[indices])
        elif type(dataset) in (list, tuple, range):
            for index in indices.tolist():
                self._add_value(dataset[index])
        elif (type(dataset).__module__, type(dataset).__name__) == ("datasets.arrow_dataset", "Dataset"):
            self._add_table(dataset, indices)
        else:
            self._add_other(dataset, indices)

    def _add_other(self, dataset: Any, indices: Indices) -> None:
        raise _UnreadableError(dataset)

    def _add(self, label: str, data: Any = b"") -> None:
        num_bytes = memoryview(data).nbytes
        self.hash.update(f"{label} {num_bytes} ".encode())
        self.hash.update(data)
        self.cost += _VALUE_COST + num_bytes

    def _add_value(self, value: Any) -> None:
        match value:
            case np.generic() if not isinstance(item := value.item(), np.generic):
                self._add_value(item)
            case str() | PurePath():
                self._add_text(str(value))
            case None | int() | float():
                self._add(repr(value))
            case bytes():
                self._add("bytes", value)
            case list() | tuple():
                self._add_sequence(value)
            case Tensor() if _is_dense(value):
                self.cost += _TENSOR_COST
                data = tensor_bytes(value.resolve_conj().resolve_neg()) if value.numel() else b""
                self._add(f"{value.dtype} {[*value.shape]}", data)
            case np.ndarray() if value.dtype.kind in "biufc":
                self._add(f"{value.dtype.str} {value.shape}", value.tobytes())
            case np.ndarray():
                self._add_value(value.tolist())
            case Mapping():
                self._add_sequence([each for key in sorted(value, key=str) for each in (key, value[key])])
            case _ if dataclasses.is_dataclass(value):
                self._add_sequence([getattr(value, field.name, None) for field in dataclasses.fields(value)])
            case _:
                raise _UnreadableError(value)

    def _add_text(self, text: str) -> None:
        if path := _ABSOLUTE_PATH.fullmatch(text):
            text = path[1]
            self.why_partial = HAS_ABSOLUTE_PATHS
        elif self._omits_directories and is_path(text):
            text = text.rpartition("/")[2]
        elif self._texts is not None and "/" in text:
            self._texts.append(text)
        self._add("str", text.encode(errors="backslashreplace"))

    def _add_sequence(self, values: Sequence[Any]) -> None:
        if values and (code := {int: "q", float: "d"}.get(type(values[0]))) and len({*map(type, values)}) == 1:
            with suppress(OverflowError):  # token ids are much faster to hash at once
                self._add(code, array.array(code, values))
                self.cost += _NUMBER_COST * len(values)
                return
        self._add(f"{len(values)} values")
        for value in values:
            self._add_value(value)

    def _add_table(self, dataset: Any, indices: Indices) -> None:
        """Add rows of a Hugging Face dataset. Its own fingerprint is random if a `map` can't be hashed."""
        if not len(indices):
            return
        if id(dataset) not in self._tables:
            self._tables[id(dataset)] = dataset.with_format("arrow")
        is_consecutive = bool((np.diff(indices) == 1).all())
        key = slice(int(indices[0]), int(indices[-1]) + 1) if is_consecutive else indices.tolist()
        table = self._tables[id(dataset)][key]
        self.cost += _ARROW_ROW_COST * len(indices)
        for name in sorted(table.column_names):
            self._add_value(name)
            self._add_column(table[name].combine_chunks())

    def _add_column(self, column: Any) -> None:
        """Add the values of an Arrow array. Its buffers may hold more, such as other rows or what a null hides."""
        pa = import_module("pyarrow")
        compute = import_module("pyarrow.compute")
        if isinstance(column, pa.ExtensionArray):
            column = column.storage
        if isinstance(column, pa.DictionaryArray):
            column = column.dictionary_decode()
        if column.null_count:
            self._add_value(column.is_null().to_numpy(zero_copy_only=False))
            column = column.drop_null()
        if not len(column):
            return
        if isinstance(column, pa.StructArray):
            for name in sorted(field.name for field in column.type):
                self._add_value(name)
                self._add_column(column.field(name))
        elif type(column) in (pa.ListArray, pa.LargeListArray, pa.FixedSizeListArray):
            self._add_value(compute.list_value_length(column).to_numpy().astype(np.int64))
            self._add_column(column.flatten())
        elif pa.types.is_temporal(column.type):
            self._add_value(column.view(pa.binary(column.type.byte_width)).to_pylist())
        elif pa.types.is_primitive(column.type):
            self._add_value(column.to_numpy(zero_copy_only=False))
        else:
            self._add_value(column.to_pylist())


class _AttributeHasher(_Hasher):
    """Also hashes a user's dataset class, by its attributes that have one entry for each sample."""

    def _add_other(self, dataset: Any, indices: Indices) -> None:
        if isinstance(dataset, IterableDataset):
            raise _UnreadableError(dataset)
        length = len(dataset)
        self.cost += _VALUE_COST * len(indices)
        for _, value in sorted(vars(dataset).items()):
            has_columns = isinstance(value, dict | UserDict) and len(value) <= _MAX_COLUMNS  # as a tokenizer returns
            for column in [value[key] for key in sorted(value, key=str)] if has_columns else [value]:
                with suppress(_UnreadableError, TypeError):  # the latter for a value without a length
                    self._add_attribute(column, length, indices)

    def _add_attribute(self, value: Any, length: int, indices: Indices) -> None:
        package = type(value).__module__.partition(".")[0]
        is_known = issubclass(type(value), list | tuple | Tensor | np.ndarray | Dataset) or package == "datasets"
        if is_known and len(value) == length:
            self.add_rows(value, indices)
        elif package == "pandas" and len(value) == length:
            self._add_value(value.take(indices).to_numpy())


def _is_dense(value: Any) -> bool:
    is_special = type(value) is not Tensor or value.is_nested or value.is_meta or value.is_quantized
    return not is_special and value.layout == torch.strided
