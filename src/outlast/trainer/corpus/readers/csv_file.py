"""Rows of CSV and TSV files, parsed by pandas with every value kept as text."""

import csv
import itertools
import re
from collections import Counter
from collections.abc import Iterator
from typing import Any

from outlast.errors import DataError
from outlast.trainer.corpus.readers.row_schemas import (
    EXPECTED_COLUMNS,
    Row,
    has_known_schema,
    normalize_column,
    wanted_columns,
)
from outlast.trainer.corpus.readers.source_file import MAX_ROW_CHARS, SourceFile, format_extension
from outlast.utils.libraries import require_library

_DELIMITERS = ",;\t|"
_BATCH_ROWS = 256
_HEADER_CHARS = 100_000
"""How much of a line is examined for a header. It is less than `csv`'s default limit on a value."""
_WELL_QUOTED = re.compile(r'[^"]*|\s*"[^"]*(?:""[^"]*)*"\s*')
"""Matches a value that follows the CSV quoting rules."""
_ESCAPED_QUOTE = re.compile(r'[^"]""[^"]')


def csv_rows(source: SourceFile, column: str) -> Iterator[tuple[Row, str]]:
    """Yield each row of a CSV or TSV file with its source location. Rows are numbered as in a spreadsheet.

    Args:
        source: The file. Its first line that isn't empty is the header, whose column names decide the delimiter.
        column: The text column, or "" to detect standard columns.

    Raises:
        DataError: A row is malformed, or no column is recognized.
    """
    lines = _first_lines(source)
    if not lines:
        return
    num_empty = next((i for i, line in enumerate(lines) if line.strip(f"{_DELIMITERS} \r\n")), 0)
    header = lines[num_empty]
    source.check_no_nul(header)
    delimiter = _find_delimiter(source, header, column)
    if not delimiter:
        later = next((i for i, line in enumerate(lines, 1) if _find_delimiter(source, line, column)), 0)
        hint = f"; if line {later} is the header, remove the lines above it" if later else ""
        raise DataError(
            f"source {source.path}, line {num_empty + 1}: found columns {header.strip()!r:.500}; expected "
            f"{column or EXPECTED_COLUMNS}{hint}"
        )

    records = _read_records(source, header, num_empty, delimiter)
    names = [name.strip() for name in next(records)]
    counts = Counter(map(normalize_column, names))
    for name in wanted_columns(names, column):
        if name and counts[normalize_column(name)] > 1:  # Several columns may be unnamed.
            raise DataError(f"source {source.path}: two columns are named {name}; rename one")
    for number, record in enumerate(records, num_empty + 2):
        where = f"source {source.path}, row {number}"
        values = [value for value in record if isinstance(value, str)]  # pandas pads a short row.
        if not any(value.strip() for value in values):
            continue
        if any("\0" * 8 in value for value in values):  # A single one may be part of scraped text.
            raise DataError(f"{where}: found a run of NUL bytes, expected text; the file is damaged, so copy it again")
        if len(values) < len(names):
            raise DataError(f"{where}: {len(values)} values for {len(names)} columns; complete or remove this row")
        if delimiter == "\t":  # Database dumps write NULL as \N.
            values = ["" if value == r"\N" else value for value in values]
        yield dict(zip(names, values, strict=True)), where


def has_known_csv_rows(source: SourceFile, column: str) -> bool:
    """Return whether a CSV or TSV file has columns to train on, even if `csv_rows` rejects a title above them."""
    return any(_find_delimiter(source, line, column) for line in _first_lines(source))


def _first_lines(source: SourceFile) -> list[str]:
    with source.open_text() as text:
        return list(itertools.islice(iter(lambda: text.readline(_HEADER_CHARS), ""), 10))


def _find_delimiter(source: SourceFile, header: str, column: str) -> str:
    """Return the delimiter that splits a line into known columns, or "". pandas' `sep=None` splits "text" at "t"."""
    columns = {delimiter: next(csv.reader([header], delimiter=delimiter), []) for delimiter in _DELIMITERS}
    known = [delimiter for delimiter, names in columns.items() if has_known_schema(names, column)]
    if known and len(columns[known[0]]) == 1 and format_extension(source.path) == ".tsv":
        return "\t"  # Every delimiter fits a single column.
    return known[0] if known else ""


def _read_records(source: SourceFile, header: str, num_empty: int, delimiter: str) -> Iterator[list[Any]]:
    """Yield the values of the header and of each later row."""
    require_library("pandas", f"reading {source.path}")
    import pandas

    has_literal_quotes = delimiter in "\t|" and _has_literal_quotes(source, header, delimiter)
    csv.field_size_limit(MAX_ROW_CHARS)
    num_rows = num_empty
    with source.open_text() as text:
        try:
            batches = pandas.read_csv(
                text,
                sep=delimiter,
                engine="python",  # The C engine silently accepts short rows and drops stray quotes.
                header=None,  # Otherwise a row with an extra value turns the first column into an index.
                dtype=object,
                na_filter=False,
                skiprows=num_empty,
                skip_blank_lines=False,
                skipinitialspace=delimiter in header and not re.search(f"[{delimiter}][^ ]", header),
                quoting=csv.QUOTE_NONE if has_literal_quotes else csv.QUOTE_MINIMAL,
                chunksize=_BATCH_ROWS,
            )
            for batch in batches:
                yield from batch.to_numpy().tolist()
                num_rows += len(batch)
        except (csv.Error, pandas.errors.ParserError) as e:
            # pandas gives the position of only some errors, and yields none of the batch that has one.
            raise DataError(
                f"source {source.path}, rows {num_rows + 1} to {num_rows + _BATCH_ROWS}: not valid CSV ({e}); enclose "
                f"values that contain {delimiter!r}, quotes or newlines in quotes, and double the inner quotes"
            ) from None


def _has_literal_quotes(source: SourceFile, header: str, delimiter: str) -> bool:
    """Return whether quotes are ordinary characters, as in database dumps. Read as CSV, they would join rows.

    That is the case if every line has as many delimiters as the header, and some value violates the quoting rules.
    """
    if '"' in header or delimiter not in header:  # In a single column, a quoted newline would look like a stray quote.
        return False
    has_stray_quote = False
    with source.open_text() as text:
        for line in text:
            if line.strip() and line.count(delimiter) != header.count(delimiter):
                return False
            malformed = [value for value in line.rstrip("\r\n").split(delimiter) if not _WELL_QUOTED.fullmatch(value)]
            if any(map(_ESCAPED_QUOTE.search, malformed)):  # A quoted value continues on the next line.
                return False
            has_stray_quote = has_stray_quote or bool(malformed)
    return has_stray_quote
