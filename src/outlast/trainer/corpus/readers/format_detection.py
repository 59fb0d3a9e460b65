"""Detection of the structure of JSON and CSV files by inspecting their contents."""

import io
from pathlib import Path
from typing import TextIO

from outlast.errors import DataError
from outlast.trainer.corpus.readers.csv_dialect import has_literal_quotes
from outlast.trainer.corpus.readers.json_csv import CSV_EXTENSIONS, csv_lines, format_extension, json_rows, read_rows
from outlast.trainer.corpus.readers.row_schemas import has_known_schema

_HEAD_CHARS = 1 << 20


def is_json_document(file: Path, stream: TextIO) -> bool:
    """Return whether a JSON file is a document to train on as text, like package.json, rather than a table of rows."""
    parsed = json_rows(file, stream, "")
    try:
        first = next(parsed, None)
        if first is None or ", row " in first[1][-20:]:  # The file is empty, or the row is an item of an array.
            return False
        return not has_known_schema(first[0], "") and not next(parsed, None)
    except DataError:
        return False  # The error is reported when the rows are read.


def starts_with_known_row(file: Path, stream: TextIO, column: str) -> bool:
    """Return whether a JSON or CSV file starts with a row that `parse_row` accepts. See `read_rows` for arguments."""
    head = stream.read(_HEAD_CHARS)  # Bounded, because a large file may be a single object.
    try:
        lines = head[: head.rfind("\n") + 1]
        literal_quotes = detect_literal_quotes(file, io.StringIO(lines, newline=""), column)
        first = next(read_rows(file, io.StringIO(head, newline=""), column, literal_quotes), None)
    except DataError:
        return False
    return first is not None and has_known_schema(first[0], column)


def detect_literal_quotes(file: Path, stream: TextIO, column: str) -> bool:
    """Return whether a file is a CSV or TSV whose quotes are ordinary characters. May consume the entire stream."""
    return format_extension(file) in CSV_EXTENSIONS and has_literal_quotes(csv_lines(file, stream), column)
