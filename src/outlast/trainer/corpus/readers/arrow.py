"""Row readers for Parquet and Arrow files. `pyarrow` is imported only when such a file is read."""

import contextlib
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Any

from outlast.errors import DataError
from outlast.trainer.corpus.readers.row_schemas import EXPECTED_COLUMNS, Row, wanted_columns
from outlast.trainer.corpus.readers.source_file import ARROW_EXTENSIONS, SourceFile, format_extension
from outlast.utils.libraries import require_library
from outlast.utils.messages.credentials import excerpt

_BUFFER_BYTES = 1 << 20
_BATCH_LIMITS = 256, 1 << 25
"""Maximum number of rows and bytes converted to Python objects at a time."""


def table_rows(source: SourceFile, column: str) -> Iterator[tuple[Row, str]]:
    """Yield each row of a Parquet or Arrow file with its source location, using bounded memory.

    Args:
        source: The file to read.
        column: The text column, or "" to detect standard columns.

    Raises:
        DataError: The file is corrupt, has none of the columns, or contains invalid UTF-8.
    """
    file = source.path
    require_library("pyarrow", f"reading {file}")
    import pyarrow

    try:
        with _open_seekable(source) as data:
            names, batches = _batches(file, data, column)
            number = 0
            for batch in batches:
                parts = {name: batch.column(name) for name in names}
                for i in range(batch.num_rows):
                    number += 1
                    where = f"source {file}, row {number}"
                    try:
                        yield {name: _without_nulls(part[i].as_py()) for name, part in parts.items()}, where
                    except UnicodeDecodeError:
                        raise DataError(f"{where}: not UTF-8 text; convert or remove this row") from None
    except pyarrow.ArrowException as e:
        reason = excerpt(e, 200)
        raise DataError(f"source {file}: can't be read ({reason}); download it again or omit it") from None


@contextlib.contextmanager
def _open_seekable(source: SourceFile) -> Iterator[IO[bytes]]:
    """Open a file for random access, decompressing it into a temporary file if necessary."""
    with source.open_bytes() as data:
        if source.path.suffix.lower() in ARROW_EXTENSIONS:
            yield data
            return
        with tempfile.TemporaryFile() as decompressed:
            shutil.copyfileobj(data, decompressed, _BUFFER_BYTES)
            decompressed.seek(0)
            yield decompressed


def _batches(file: Path, data: IO[bytes], column: str) -> tuple[list[str], Iterator[Any]]:
    """Return the names of the relevant columns and an iterator over small record batches."""
    from pyarrow import ipc, parquet

    if format_extension(file) == ".parquet":
        reader = parquet.ParquetFile(data, pre_buffer=False, buffer_size=_BUFFER_BYTES)
        all_names = reader.schema_arrow.names
        groups = reader.metadata
        group_bytes = max((groups.row_group(i).total_byte_size for i in range(groups.num_row_groups)), default=0)
        group_rows = max((groups.row_group(i).num_rows for i in range(groups.num_row_groups)), default=0)
        names = wanted_columns(all_names, column)
        rows = max(1, min(_BATCH_LIMITS[0], _BATCH_LIMITS[1] * group_rows // max(group_bytes, 1)))
        batches = reader.iter_batches(rows, columns=names)
    else:
        head = data.read(6)
        data.seek(0)
        if head == b"ARROW1":  # The random-access (Feather) format; otherwise the streaming format.
            reader = ipc.open_file(data)
            batches = map(reader.get_batch, range(reader.num_record_batches))
        else:
            reader = ipc.open_stream(data)
            batches = iter(reader)
        all_names = reader.schema.names
        names = wanted_columns(all_names, column)
    if not names:
        raise DataError(
            f"source {file}: found columns {', '.join(all_names[:12])}; expected {column or EXPECTED_COLUMNS}"
        )
    return names, batches


def _without_nulls(value: Any) -> Any:
    """Remove null struct fields, which Arrow adds to every object when any one of them has the field."""
    if isinstance(value, dict):
        return {key: _without_nulls(inner) for key, inner in value.items() if inner is not None}
    return [_without_nulls(inner) for inner in value] if isinstance(value, list) else value
