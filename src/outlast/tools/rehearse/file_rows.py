"""Reads a script's files as rows of text, which leave out how a format happens to encode them. Runs none of their code.

Tensors and other bytes appear as hashes without digits, so that no comparison takes them for numbers.
"""

import io
import json
import pickle
import zipfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Self

import xxhash

from outlast.utils.libraries import require_library

MAX_TEXT_BYTES = 64 << 20
_WITHOUT_DIGITS = str.maketrans("0123456789", "ghijklmnop")
_PICKLE_START = b"\x80"


def read_rows(file: Path) -> list[str]:
    """Return the rows of a file, or those that TensorBoard shows for a directory."""
    if file.is_dir():
        return [*_tensorboard_rows(file)]
    with suppress(Exception):  # it only looks like that format
        if zipfile.is_zipfile(file):
            return [*_archive_rows(file)]
        if file.suffix == ".safetensors":
            return [*_safetensors_rows(file)]
    with file.open("rb") as stream:
        if file.stat().st_size <= MAX_TEXT_BYTES:
            return _rows_of_bytes(stream.read(), {})
        return [_hash_stream(stream)]


def _rows_of_bytes(data: bytes, storages: Mapping[str, str]) -> list[str]:
    if data.startswith(_PICKLE_START):
        with suppress(Exception):  # it only looks like a pickle
            stream = io.BytesIO(data)
            rows = [*_value_rows("", _InertUnpickler(stream, storages).load(), ())]
            return [*rows, _hash_stream(stream)]
    with suppress(UnicodeDecodeError):
        return data.decode().splitlines()
    return [_hash_stream(io.BytesIO(data))]


def _archive_rows(file: Path) -> Iterator[str]:
    """Yield the rows of each member. In a file of `torch.save`, a pickle refers to the tensors by their names."""
    with zipfile.ZipFile(file) as archive:
        names = sorted(archive.namelist())
        pickled = next((name for name in names if name.endswith("/data.pkl")), None)
        if pickled:
            prefix = f"{pickled.removesuffix('.pkl')}/"
            hashes = {n.removeprefix(prefix): _hash_stream(archive.open(n)) for n in names if n.startswith(prefix)}
            yield from _rows_of_bytes(archive.read(pickled), hashes)
        else:
            for name in names:
                yield from (f"{name}: {row}" for row in _rows_of_bytes(archive.read(name), {}))


def _safetensors_rows(file: Path) -> Iterator[str]:
    with file.open("rb") as stream:
        header = json.loads(stream.read(int.from_bytes(stream.read(8), "little")))
        yield from _value_rows("", header, ())
        yield _hash_stream(stream)


def _tensorboard_rows(directory: Path) -> Iterator[str]:
    require_library("tensorboard", "comparing the script's event files")
    from tensorboard.backend.event_processing.plugin_event_accumulator import EventAccumulator
    from tensorboard.util.tensor_util import make_ndarray

    events = EventAccumulator(str(directory), size_guidance={"tensors": 0}).Reload()
    for tag in sorted(events.Tags()["tensors"]):
        for event in events.Tensors(tag):
            value = make_ndarray(event.tensor_proto)
            shown = _hash_stream(io.BytesIO(repr(value.tolist()).encode())) if value.ndim else value
            yield f"{tag} at step {event.step}: {shown}"


class _PickledObject:
    """Stands for whatever a pickle would call or create, and keeps what that would get."""

    parts: list[Any]

    def __new__(cls, *args: Any, **kwargs: Any) -> Self:
        created = super().__new__(cls)
        created.parts = [cls.__name__, *args, kwargs, {}]
        return created

    def __setitem__(self, key: Any, value: Any) -> None:
        self.parts[-1][key] = value

    def append(self, value: Any) -> None:
        self.parts.insert(-1, value)

    __setstate__ = add = append


class _InertUnpickler(pickle.Unpickler):
    def __init__(self, stream: io.BytesIO, storages: Mapping[str, str]) -> None:
        super().__init__(stream)
        self._storages = storages

    def find_class(self, module: str, name: str) -> type:
        return type(name, (_PickledObject,), {})

    def persistent_load(self, pid: Any) -> Any:
        _, dtype, key, *_ = pid
        return [dtype, self._storages[key]]


def _value_rows(name: str, value: Any, parents: Sequence[int]) -> Iterator[str]:
    """Yield a row for each plain value inside another, whatever the order of its dictionaries."""
    if id(value) in parents:
        return
    parents = (*parents, id(value))
    if isinstance(value, _PickledObject):
        value = value.parts
    if isinstance(value, dict):
        keys = {" ".join(_value_rows("", key, parents)).removeprefix(": "): key for key in value}
        for text in sorted(keys):
            yield from _value_rows(f"{name}[{text}]", value[keys[text]], parents)
    elif isinstance(value, list | tuple):
        for index, member in enumerate(value):
            yield from _value_rows(f"{name}[{index}]", member, parents)
    elif isinstance(value, set | frozenset):
        yield from sorted(row for member in value for row in _value_rows(name, member, parents))
    elif isinstance(value, bytes | bytearray):
        yield f"{name}: {_hash_stream(io.BytesIO(value))}"
    else:
        yield f"{name}: {value!r}"


def _hash_stream(stream: Any) -> str:
    digest = xxhash.xxh3_64()
    for chunk in iter(lambda: stream.read(1 << 20), b""):
        digest.update(chunk)
    return digest.hexdigest().translate(_WITHOUT_DIGITS)
