"""Rows of JSON files, parsed one at a time by `json`.

`datasets` and pandas would change the text. The first turns "2024-01-02" into a timestamp and gives all rows the same
fields and types, the second drops invalid characters, and both load an array as a whole.
"""

import itertools
import json
import re
from collections.abc import Iterator
from typing import Any, TextIO

from outlast.errors import DataError
from outlast.trainer.corpus.readers.row_schemas import EXPECTED_COLUMNS, Row, has_known_schema
from outlast.trainer.corpus.readers.source_file import (
    BLOCK_CHARS,
    JSONL_EXTENSIONS,
    MAX_ROW_CHARS,
    SourceFile,
    format_extension,
)
from outlast.utils.files import bounded_json

_WRAPPER_KEYS = {"data", "rows", "examples", "instances", "records"}
"""Keys under which an object usually holds a list of rows."""
_NO_VALUES = re.compile(r"\s*(\[\s*]\s*)?")
_PUNCTUATION = re.compile(r"\s*([],]?)\s*")
"""Matches what follows a value."""


class _LongRowError(DataError):
    """A row is longer than `MAX_ROW_CHARS`."""

    def __init__(self, where: str) -> None:
        super().__init__(
            f"{where}: row is longer than {MAX_ROW_CHARS >> 20} million characters; write one object per line, and "
            "move such a text to a separate .txt file"
        )


def json_rows(source: SourceFile, column: str) -> Iterator[tuple[Row, str]]:
    """Yield each row of a JSON file with its source location.

    Args:
        source: One object per line. A `.json` file may also hold indented objects, or an array of objects or strings.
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
    except _LongRowError:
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
    with source.open_text() as text:
        if format_extension(source.path) in JSONL_EXTENSIONS:
            yield from _line_values(source, text)
        else:
            yield from _consecutive_values(source, text, column)


def _line_values(source: SourceFile, text: TextIO) -> Iterator[tuple[Any, str]]:
    for number, line in enumerate(iter(lambda: text.readline(MAX_ROW_CHARS + 1), ""), 1):
        where = f"source {source.path}, line {number}"
        if len(line) > MAX_ROW_CHARS:
            raise _LongRowError(where)
        if line.isspace():
            continue
        try:
            value = bounded_json.loads(line, max_bytes=MAX_ROW_CHARS)
        except ValueError as e:
            source.check_no_nul(line)
            raise _invalid_json_error(where, e) from None
        yield value, where


def _consecutive_values(source: SourceFile, text: TextIO, column: str) -> Iterator[tuple[Any, str]]:
    """Yield the items of a file's array, or else its top-level values, without holding the entire file in memory."""
    block = ""
    for more in iter(lambda: text.read(BLOCK_CHARS), ""):
        block += more
        if block.strip("[] \t\r\n"):
            break
    source.check_no_nul(block)
    if _NO_VALUES.fullmatch(block):
        return
    is_array = block.lstrip().startswith("[")
    start = len(block) - len(block.lstrip().removeprefix("[").lstrip())
    line = 1 + block.count("\n", 0, start)
    decoder = json.JSONDecoder()
    for number in itertools.count(1):
        where = f"source {source.path}, line {line}"
        # A row is complete once it parses and something follows it, or the file has ended.
        while True:
            error = value = after = None
            try:
                value, end = decoder.raw_decode(block, start)
                bounded_json.check_depth(block[start:end])
                after = _PUNCTUATION.match(block, end)
            except (ValueError, RecursionError) as e:
                error = e
            if after and after.end() < len(block):
                break
            if len(block) - start > MAX_ROW_CHARS:
                raise _LongRowError(where)
            if error and not _may_be_incomplete(error):
                break
            more = text.read(max(BLOCK_CHARS, len(block) - start))
            if not more:
                break
            block = block[start:] + more
            start = 0
        if after is None:
            raise _invalid_json_error(where, error)
        is_last = after.end() == len(block)
        expected = ("]" if is_last else ",") if is_array else ""
        if after[1] != expected:
            raise _invalid_json_error(where, f"expected {expected or 'an object'} after this row")
        if is_array:
            row = {column or "text": value} if isinstance(value, str) else value
            yield row, f"source {source.path}, row {number}"
        else:
            yield value, where
        if is_last:
            return
        line += block.count("\n", start, after.end())
        start = after.end()


def _may_be_incomplete(error: Exception) -> bool:
    """Return whether the end of a block may have caused an error, by cutting off a string, a number or a word."""
    if not isinstance(error, json.JSONDecodeError):
        return False
    return error.msg.startswith("Unterminated") or error.pos > len(error.doc) - 16


def _invalid_json_error(where: str, error: object) -> DataError:
    if isinstance(error, json.JSONDecodeError):
        # The error's own line and column count from the start of the row or the block.
        error = f"{error.msg.removesuffix(' at')} at {error.doc[error.pos : error.pos + 20]!r}"
    return DataError(
        f"{where}: not JSON ({error}); expected one object per line, or an array in a .json file: fix this row, or "
        "check whether the file was truncated"
    )
