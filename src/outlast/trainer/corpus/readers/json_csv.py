"""Streaming row readers for JSON and CSV files, whose memory use doesn't grow with the file size."""

import csv
import itertools
import json
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, NoReturn, TextIO

from outlast.errors import DataError
from outlast.trainer.corpus.readers.csv_dialect import SEPARATORS, find_header
from outlast.trainer.corpus.readers.row_schemas import (
    EXPECTED_COLUMNS,
    KNOWN_COLUMNS,
    Row,
    has_known_schema,
    normalize_column,
    split_column_option,
    wanted_columns,
)
from outlast.utils.files import bounded_json
from outlast.utils.files.text_io import COMPRESSION_EXTENSIONS, zip_member_name

JSONL_EXTENSIONS = {".jsonl", ".ndjson"}
CSV_EXTENSIONS = {".csv", ".tsv"}
ARROW_EXTENSIONS = {".parquet", ".arrow"}
ROW_EXTENSIONS = {*JSONL_EXTENSIONS, *ARROW_EXTENSIONS, *CSV_EXTENSIONS, ".json"}
"""Extensions of files that contain rows."""
MAX_ROW_CHARS = 1 << 27
"""Maximum length of a row. A longer text belongs in a separate text file, which is read in pieces."""
WRAPPER_KEYS = {"data", "rows", "examples", "instances", "records"}
"""Keys under which a top-level JSON object may hold its list of rows."""
_BUFFER_CHARS = 1 << 20


def format_extension(file: Path) -> str:
    """Return a file's extension without compression: ".jsonl" for "part-0.JSONL.gz". For a zip, use its member's."""
    name = file.name.lower()
    outer = Path(name.removesuffix(next((p for p in COMPRESSION_EXTENSIONS if name.endswith(p)), ""))).suffix
    inner = Path(zip_member_name(file).lower()).suffix if name.endswith(".zip") else ""
    return inner if inner in ROW_EXTENSIONS or (inner and outer not in ROW_EXTENSIONS) else outer


def read_rows(file: Path, text: TextIO, column: str, literal_quotes: bool = False) -> Iterator[tuple[Row, str]]:
    """Yield each row of a JSON or CSV file with its source location.

    Args:
        file: The path, whose extension selects the format.
        text: The file's contents.
        column: The text column, or "" to detect standard columns.
        literal_quotes: See `csv_rows`.

    Raises:
        DataError: The file is malformed, or a row is too long.
    """
    if format_extension(file) in CSV_EXTENSIONS:
        return csv_rows(file, text, column, literal_quotes)
    return json_rows(file, text, column)


def _too_long_error(where: str) -> DataError:
    return DataError(
        f"{where}: row is longer than {MAX_ROW_CHARS >> 20} million characters; move the text to a separate .txt file"
    )


def _check_size(num_chars: int, num_values: int, where: str) -> None:
    """Raise `DataError` if a row, or the start of one, exceeds a limit."""
    if num_chars > MAX_ROW_CHARS:
        raise _too_long_error(where)
    try:
        bounded_json.check_values(num_values, bounded_json.MAX_VALUES)
    except bounded_json.LimitError as e:
        raise _limit_error(where, e) from None


def _limit_error(where: str, error: bounded_json.LimitError) -> DataError:
    return DataError(f"{where}: {error}; fix or remove this row")


# --- JSON ------------------------------------------------------------------------------------------


class _JsonStream:
    """An incremental parser for consecutive JSON values in a text stream.

    Args:
        file: The path, for error messages.
        stream: The file's contents.
    """

    def __init__(self, file: Path, stream: TextIO) -> None:
        self.line = 1
        """Line number of the current position."""
        self.object_line = 0
        """Line on which the object that is being parsed incrementally starts, or 0 if there is none."""
        self._file = file
        self._stream = stream
        self._text = ""
        self._pos = 0
        self._ended = False
        self._kept_chars = self._kept_values = 0
        self._decode = json.JSONDecoder().raw_decode

    @property
    def where(self) -> str:
        """The source location of the current position."""
        return f"source {self._file}, line {self.line}"

    def next(self) -> str:
        """Return the next non-whitespace character without consuming it, or "" at the end of the stream."""
        while True:
            self._advance(self._skip_whitespace(self._pos))
            if self._pos < len(self._text) or not self._fill_buffer():
                return self._text[self._pos : self._pos + 1]

    def skip(self, chars: str) -> str:
        """Consume and return the next character, which must be one of `chars`.

        Raises:
            DataError: Another character was found.
        """
        found = self.next()
        if not found or found not in chars:
            self._raise_syntax_error(f"found {found or 'end of file'}, expected {' or '.join(chars)}")
        self._advance(self._pos + 1)
        return found

    def buffered_value(self) -> tuple[Any, bool] | None:
        """Consume the next value if it is fully buffered and return (value, is_last); otherwise return None."""
        self.next()
        try:
            value, end = self._decode(self._text, self._pos)
            bounded_json.check_depth(self._text[self._pos : end])
        except (ValueError, RecursionError):
            return None
        self._advance(end)
        return value, not self.next()

    def value(self, is_kept: bool = False) -> Any:
        """Consume and return the next value.

        Args:
            is_kept: Whether it is part of the object that is parsed incrementally, whose parts share a row's limits.

        Raises:
            DataError: The value is invalid JSON or exceeds a limit.
        """
        self.next()
        value, text = self._peek(0)
        if is_kept:
            self._kept_chars += len(text)
            self._kept_values += bounded_json.count_values(text)
            _check_size(self._kept_chars, self._kept_values, self.where)
        self._advance(self._pos + len(text))
        return value

    def first_items(self) -> list[Any]:
        """Return the first item of the array at the current position, if it has one, without consuming anything."""
        while (start := self._skip_whitespace(self._pos + 1)) == len(self._text) and self._fill_buffer():
            pass
        return [] if self._text.startswith("]", start) else [self._peek(start - self._pos)[0]]

    def _peek(self, offset: int) -> tuple[Any, str]:
        """Return the value that starts `offset` characters after the current position, and its text."""
        while True:
            try:
                value, end = self._decode(self._text, self._pos + offset)
            except json.JSONDecodeError as e:
                # A truncated buffer causes an error near its end, or an unterminated string that starts anywhere.
                if (e.msg.startswith("Unterminated") or e.pos > len(self._text) - 16) and self._fill_buffer():
                    continue
                self._raise_syntax_error(e.msg, e.pos)
            except (ValueError, RecursionError) as e:
                raise _limit_error(self.where, bounded_json.interpreter_limit(e)) from None
            # A number may continue beyond the buffer, which may end after its "." or "e-".
            if not (isinstance(value, int | float) and end + 2 >= len(self._text) and self._fill_buffer()):
                break
        text = self._text[self._pos + offset : end]
        self._check_text(text)
        try:
            bounded_json.check_depth(text)
        except bounded_json.LimitError as e:
            raise _limit_error(self.where, e) from None
        return value, text

    def _check_text(self, text: str) -> None:
        """Raise `DataError` if a value, or the start of one, is larger than a row may be."""
        if len(text) > min(MAX_ROW_CHARS, bounded_json.MAX_VALUES):
            _check_size(len(text), bounded_json.count_values(text), self.where)

    def _skip_whitespace(self, position: int) -> int:
        found = _WHITESPACE.match(self._text, position)
        assert found is not None  # The pattern also matches the empty string.
        return found.end()

    def _advance(self, position: int) -> None:
        self.line += self._text.count("\n", self._pos, position)
        self._pos = position
        if position > _BUFFER_CHARS:  # Release a long row's text while it is being tokenized.
            self._text = self._text[position:]
            self._pos = 0

    def _fill_buffer(self) -> bool:
        """Read the rest of a long line, or else roughly double the buffer. Return False at the end of the stream."""
        if self._ended:
            return False
        left = self._text[self._pos :]
        self._check_text(left)
        blocks = [left]
        size = 0
        num_marks = 0
        # Reading stops early if the text may hold too many values, which would be parsed before they are counted.
        while size < max(1, len(left)) and num_marks <= bounded_json.MAX_VALUES:
            if not (block := self._stream.readline(_BUFFER_CHARS)):
                break
            is_short = not size and len(block) < _BUFFER_CHARS
            if is_short:  # The lines are short.
                block += self._stream.read(max(_BUFFER_CHARS, min(len(left), bounded_json.MAX_VALUES)))
            blocks.append(block)
            size = size + len(block)
            num_marks = num_marks + sum(map(block.count, ",[{"))
            if is_short or block.endswith("\n"):
                break
        if not size:
            self._ended = True
            return False
        self._text = "".join(blocks)
        self._pos = 0
        return True

    def _raise_syntax_error(self, reason: str, position: int = -1) -> NoReturn:
        """Raise a `DataError` for invalid JSON. It names the row's first line, since the parser may fail much later."""
        position = self._pos if position < 0 else position
        line = self.line + self._text.count("\n", self._pos, position)
        start_line = self.object_line or self.line
        later = f" in line {line}, in the row that starts in line {start_line}" if line > start_line else ""
        hint = "each row must be an object"
        before = self._text[max(0, position - 100) : position].rstrip()
        after = self._text[position : position + 100].lstrip()
        if after.startswith(("//", "/*", "#")):
            hint = "JSON doesn't allow comments: remove them"
        elif re.match(r",\s*[]}]", before[-1:] + after) or re.match(r",\s*[]}]", after):
            hint = "remove the comma before the closing bracket"
        elif reason.startswith("Unterminated"):
            hint = "the row is incomplete: check whether the file was truncated"
        raise DataError(f"source {self._file}, line {start_line}: not JSON ({reason}{later}); {hint}")


_WHITESPACE = re.compile("[\\s\ufeff]*")
"""Whitespace, including the byte-order marks that concatenated files contain."""


def json_rows(file: Path, stream: TextIO, column: str) -> Iterator[tuple[Row, str]]:
    """Yield each row of a JSON file with its source location.

    Rows are objects, either consecutive (usually one per line) or in an array. The array may be nested in a single
    top-level object that isn't a row itself, under one of `WRAPPER_KEYS`, or under any key if it is the only list of
    rows. An array may contain strings instead of objects.

    Args:
        file: The path, for error messages.
        stream: The file's contents.
        column: The text column, or "" to detect standard columns.

    Raises:
        DataError: The file is invalid JSON or doesn't contain rows.
    """
    values = _JsonStream(file, stream)
    if values.next() == "[":
        yield from _array_rows(file, _array_items(values), column)
        if values.next():
            raise DataError(f"{values.where}: extra data after the array; expected one array, or one object per row")
        return
    if values.next() == "{":
        yield from _first_object_rows(file, values, column)
    while values.next():
        where = values.where
        yield _require_object(values.value(), where), where


def _array_rows(file: Path, items: Iterable[Any], column: str) -> Iterator[tuple[Row, str]]:
    for number, value in enumerate(items, 1):
        where = f"source {file}, row {number}"
        yield _require_object({column or "text": value} if isinstance(value, str) else value, where), where


def _array_items(values: _JsonStream) -> Iterator[Any]:
    """Yield the items of the array at the current position."""
    values.skip("[")
    if values.next() == "]":
        values.skip("]")
        return
    while True:
        yield values.value()
        if values.skip(",]") == "]":
            return


def _first_object_rows(file: Path, values: _JsonStream, column: str) -> Iterator[tuple[Row, str]]:
    """Yield the rows of a JSON file's first object, which is either a row itself or a wrapper around lists of rows."""
    where = values.where
    found = values.buffered_value()
    if not found:
        yield from _large_object_rows(file, values, column)
        return
    row, is_last = found
    lists = _row_list_keys(row, column, where) if is_last else []
    if not lists:
        yield row, where
    for name in lists:
        yield from _array_rows(file, row[name], column)


def _row_list_keys(value: Row, column: str, where: str) -> list[str]:
    """Return the keys under which a JSON file's only object holds lists of rows; empty if it is itself a row."""
    if has_known_schema(value, column):
        return []
    lists = [name for name, inner in value.items() if isinstance(inner, list)]
    known = [name for name in lists if _are_rows(value[name][:1], column)]
    has_field = any(normalize_column(name) in (split_column_option(column) or KNOWN_COLUMNS) for name in value)
    wrappers = [name for name in lists if name in WRAPPER_KEYS and (name in known or not has_field)]
    if len(known) > 1 and not wrappers:
        raise _ambiguous_lists_error(where, known)
    return wrappers or known


def _are_rows(head: Sequence[Any], column: str) -> bool:
    return any(isinstance(value, dict) and has_known_schema(value, column) for value in head)


def _ambiguous_lists_error(where: str, names: Sequence[str]) -> DataError:
    return DataError(
        f"{where}: found rows under {' and '.join(names)} in one object; move the rows to train on to a separate file"
    )


def _large_object_rows(file: Path, values: _JsonStream, column: str) -> Iterator[tuple[Row, str]]:
    """Yield the rows of a JSON file's first object when it is too large to buffer, by streaming its list of rows.

    Raises:
        DataError: The rest of the file shows that the object was a row itself.
    """
    row: Row = {}
    lists: list[str] = []
    known: set[str] = set()  # The keys of `row` that decide its schema; there may be millions of others.
    relevant = {*KNOWN_COLUMNS, *split_column_option(column), normalize_column(column)}
    where = values.where
    start_line = values.line
    values.object_line = start_line
    values.skip("{")
    while values.next() != "}":
        name = values.value(is_kept=True)
        if not isinstance(name, str):
            raise DataError(f"{where}: not JSON ({name!r:.20} used as a key); each row must be an object")
        values.skip(":")
        may_hold_rows = values.next() == "[" and name != column and not has_known_schema(known, column)
        if may_hold_rows and (
            name in WRAPPER_KEYS or (WRAPPER_KEYS.isdisjoint(lists) and _are_rows(values.first_items(), column))
        ):
            if name not in lists:
                lists.append(name)
            if not WRAPPER_KEYS.issuperset(lists) and len(lists) > 1:
                raise _ambiguous_lists_error(where, lists)
            values.object_line = 0
            yield from _array_rows(file, _array_items(values), column)
            values.object_line = start_line
        else:
            row[name] = values.value(is_kept=True)
            known |= {normalize_column(name)} & relevant
        if values.next() != "}":
            values.skip(",")
    values.skip("}")
    values.object_line = 0
    if not lists:
        yield row, where
    elif has_known_schema(row, column) or values.next():
        raise DataError(
            f"{where}: a row this long must have its text before the list {lists[0]}; reorder its keys so that the "
            "text comes first"
        )


def _require_object(value: Any, where: str) -> Row:
    if not isinstance(value, dict):
        raise DataError(f"{where}: not a JSON object; expected one with {EXPECTED_COLUMNS}")
    return value


# --- CSV -------------------------------------------------------------------------------------------


def csv_rows(file: Path, stream: TextIO, column: str, literal_quotes: bool = False) -> Iterator[tuple[Row, str]]:
    """Yield each row of a CSV or TSV file with its source location.

    The delimiter is whichever of comma, semicolon, tab and pipe produces the expected columns. Empty rows and a title
    above the header are skipped.

    Args:
        file: The path, for error messages.
        stream: The file's contents.
        column: The text column, or "" to detect standard columns.
        literal_quotes: Whether quotes are part of the values (see `detect_literal_quotes`).

    Raises:
        DataError: A row has the wrong number of values, or no column is recognized.
    """
    lines = csv_lines(file, stream)
    first = list(itertools.islice(lines, 10))
    skipped, separator = find_header(first, column)
    csv.field_size_limit(MAX_ROW_CHARS)
    header = first[skipped] if first else ""
    spaced = separator in header and not re.search(f"[{separator}][^ ]", header)
    row_chars = row_values = 0

    def within_limits(line: str) -> str:
        """Count a line toward the current row, which quoted values may extend over any number of lines."""
        nonlocal row_chars, row_values
        row_chars = row_chars + len(line)
        row_values = row_values + line.count(separator)
        _check_size(row_chars, row_values, where)
        if "\0" * 8 in line:  # a single one may be part of scraped text
            raise DataError(f"{where}: found a run of NUL bytes, expected text; the file is damaged, so copy it again")
        return line

    reader = csv.reader(
        map(within_limits, itertools.chain(first[skipped:], lines)),
        delimiter=separator,
        strict=True,
        skipinitialspace=spaced,
        quoting=csv.QUOTE_NONE if literal_quotes else csv.QUOTE_MINIMAL,
    )
    names: list[str] = []
    while True:
        where = f"source {file}, line {skipped + reader.line_num + 1}"
        row_chars = row_values = 0
        try:
            values = next(reader, None)
        except csv.Error as e:
            if "field limit" in str(e):
                raise _too_long_error(where) from None
            raise DataError(
                f"{where}: {e}; enclose values that contain quotes or newlines in quotes, and double the inner quotes"
            ) from None
        if values is None:
            return
        if not any(value.strip() for value in values):
            continue
        if not names:
            names = [name.strip() for name in values]
            _check_header(names, column, (line.split(separator) for line in first), where)
            continue
        if len(values) < len(names) or any(values[len(names) :]):
            raise DataError(
                f"{where}: {len(values)} values for {len(names)} columns; enclose values that contain {separator!r} "
                "in quotes"
            )
        if separator == "\t":  # Database dumps write NULL as \N.
            values = ["" if value == r"\N" else value for value in values]
        yield dict(zip(names, values, strict=False)), where


def _check_header(names: list[str], column: str, first_rows: Iterable[list[str]], where: str) -> None:
    """Raise `DataError` if a CSV header lacks the columns to read, or has one of them twice."""
    if not has_known_schema(names, column):
        header_line = next((i for i, values in enumerate(first_rows) if has_known_schema(values, column)), 0)
        hint = f"; if line {header_line + 1} is the header, remove the lines above it" if header_line else ""
        raise DataError(
            f"{where}: found columns {', '.join(names[:12]):.500}; expected {column or EXPECTED_COLUMNS}{hint}"
        )
    counts = Counter(map(normalize_column, names))
    duplicate = next((name for name in wanted_columns(names, column) if counts[normalize_column(name)] > 1), "")
    if duplicate:  # Several columns may be unnamed.
        raise DataError(f"{where}: two columns are named {duplicate}; rename one")


def csv_lines(file: Path, stream: TextIO) -> Iterator[str]:
    """Yield the lines of a CSV file.

    Raises:
        DataError: A line is longer than `MAX_ROW_CHARS`, or has too many values.
    """
    number = 0
    while line := stream.readline(MAX_ROW_CHARS + 1):
        number += 1
        if len(line) > min(MAX_ROW_CHARS, bounded_json.MAX_VALUES):
            _check_size(len(line), max(map(line.count, SEPARATORS)), f"source {file}, line {number}")
        yield line
