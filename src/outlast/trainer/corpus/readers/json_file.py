"""Rows of JSON files, parsed by `json`.

`datasets` and pandas would change the text. The first turns "2024-01-02" into a timestamp and gives all rows the same
fields and types, and the second drops invalid characters.
"""

import itertools
import json
from collections.abc import Iterator
from typing import Any, TextIO

from outlast.errors import DataError
from outlast.trainer.corpus.readers.row_schemas import EXPECTED_COLUMNS, Row, has_known_schema
from outlast.trainer.corpus.readers.source_file import (
    JSONL_EXTENSIONS,
    MAX_ROW_CHARS,
    SourceFile,
    format_extension,
)
from outlast.utils.files import bounded_json

MAX_DOCUMENT_CHARS = 1 << 30
"""Maximum length of a file that is one JSON value, because that is read into memory as a whole."""
_WRAPPER_KEYS = {"data", "rows", "examples", "instances", "records"}
"""Keys under which an object usually holds a list of rows."""


class _TooLongError(DataError):
    """A line or a document exceeds its limit."""


def json_rows(source: SourceFile, column: str) -> Iterator[tuple[Row, str]]:
    """Yield each row of a JSON file with its source location.

    Args:
        source: One object per line. A `.json` file may also hold one object, or an array of objects or strings.
        column: The text column, or "" to detect standard columns.

    Raises:
        DataError: The file is invalid JSON, or doesn't contain rows.
    """
    for number, (row, where) in enumerate(_values(source, column)):
        if not isinstance(row, dict):
            hint = "; a file that holds an array must be named .json" if isinstance(row, list) else ""
            raise DataError(f"{where}: not a JSON object; expected one with {EXPECTED_COLUMNS}{hint}")
        if number == 0 and not has_known_schema(row, column):
            _check_no_inner_rows(row, where, column)
        yield row, where


def is_json_document(source: SourceFile) -> bool:
    """Return whether a JSON file is a document to train on as text, like package.json, rather than a table of rows."""
    try:
        rows = list(itertools.islice(json_rows(source, ""), 2))
    except DataError:
        return False  # The error is reported when the rows are read.
    if len(rows) != 1:
        return False
    row, where = rows[0]
    is_in_array = where.endswith(", row 1")
    return not is_in_array and not has_known_schema(row, "")


def has_known_json_rows(source: SourceFile, column: str) -> bool:
    """Return whether a JSON file starts with a row to train on, even if `json_rows` rejects its layout."""
    try:
        first, _ = next(_values(source, column), (None, ""))
    except _TooLongError:
        return True
    except DataError:
        return False
    if not isinstance(first, dict):
        return _is_row_list(first, column)
    return has_known_schema(first, column) or any(_is_row_list(value, column) for value in first.values())


def _is_row_list(value: Any, column: str) -> bool:
    return isinstance(value, list) and any(isinstance(v, dict) and has_known_schema(v, column) for v in value[:1])


def _check_no_inner_rows(row: Row, where: str, column: str) -> None:
    """Raise `DataError` if an object holds the rows instead of being one. It would otherwise pass for a document."""
    for name, value in row.items():
        if _is_row_list(value, column) or (name in _WRAPPER_KEYS and isinstance(value, list)):
            raise DataError(
                f"{where}: found a list under {name!r:.60} in one object, expected an array or one object per line; "
                "save that list as a separate .json file"
            )


def _values(source: SourceFile, column: str) -> Iterator[tuple[Any, str]]:
    is_json_lines = format_extension(source.path) in JSONL_EXTENSIONS or _starts_with_one_line_object(source)
    with source.open_text() as text:
        if is_json_lines:
            yield from _line_values(source, text)
        else:
            yield from _document_values(source, text, column)


def _starts_with_one_line_object(source: SourceFile) -> bool:
    """Return whether a `.json` file has an object on each line, as those that `datasets` writes do."""
    with source.open_text() as text:
        lines = iter(lambda: text.readline(MAX_ROW_CHARS), "")
        first = next((line.strip() for line in lines if not line.isspace()), "")
    return first.startswith("{") and first.endswith("}")


def _line_values(source: SourceFile, text: TextIO) -> Iterator[tuple[Any, str]]:
    for number, line in enumerate(iter(lambda: text.readline(MAX_ROW_CHARS + 1), ""), 1):
        where = f"source {source.path}, line {number}"
        if len(line) > MAX_ROW_CHARS:
            raise _TooLongError(
                f"{where}: row is longer than {MAX_ROW_CHARS:,} characters; write one object per line, and move such "
                "a text to a separate .txt file"
            )
        if line.isspace():
            continue
        try:
            value = bounded_json.loads(line, max_bytes=MAX_ROW_CHARS)
        except ValueError as e:
            source.check_no_nul(line)
            raise _invalid_json_error(where, e) from None
        yield value, where


def _document_values(source: SourceFile, text: TextIO, column: str) -> Iterator[tuple[Any, str]]:
    """Yield the items of a file's array, or else its only value."""
    document = text.read(MAX_DOCUMENT_CHARS + 1)
    where = f"source {source.path}"
    if len(document) > MAX_DOCUMENT_CHARS:
        raise _TooLongError(
            f"{where}: one JSON value of more than {MAX_DOCUMENT_CHARS:,} characters; write one object per line"
        )
    if not document or document.isspace():
        return
    try:
        value = bounded_json.loads(document, max_bytes=MAX_DOCUMENT_CHARS)
    except ValueError as e:
        source.check_no_nul(document)
        line = f", line {e.lineno}" if isinstance(e, json.JSONDecodeError) else ""
        raise _invalid_json_error(where + line, e) from None
    if not isinstance(value, list):
        yield value, where
        return
    for number, item in enumerate(value, 1):
        row = {column or "text": item} if isinstance(item, str) else item
        yield row, f"{where}, row {number}"


def _invalid_json_error(where: str, error: ValueError) -> DataError:
    found = str(error)
    if isinstance(error, json.JSONDecodeError):  # its own line number may count from the start of a row
        found = f"{error.msg.removesuffix(' at')} at {error.doc[error.pos : error.pos + 20]!r}"
    return DataError(
        f"{where}: not JSON ({found}); expected one object per line, or an array in a .json file: fix this row, or "
        "check whether the file was truncated"
    )
