"""Detection of the header row, delimiter and quoting style of CSV and TSV files."""

import csv
import itertools
import re
from collections.abc import Iterable, Sequence

from outlast.trainer.corpus.readers.row_schemas import has_known_schema

SEPARATORS = ",;\t|"
_HEADER_CHARS = 100_000
"""How much of a line is examined for a header. It is less than `csv`'s default limit on a value."""
_WELL_QUOTED = re.compile(r'[^"]*|\s*"[^"]*(?:""[^"]*)*"\s*')
"""Matches a value that follows the CSV quoting rules."""
_ESCAPED_QUOTE = re.compile(r'[^"]""[^"]')


def find_header(lines: Sequence[str], column: str) -> tuple[int, str]:
    """Return the index of the header line and the delimiter.

    Args:
        lines: The first few lines of the file.
        column: The text column, or "" to detect standard columns.
    """
    for number, line in enumerate(lines):
        head = line[:_HEADER_CHARS]
        split = {s: [v for v in next(csv.reader([head], delimiter=s), []) if v.strip()] for s in SEPARATORS}
        known = next((s for s, values in split.items() if has_known_schema(values, column)), None)
        likely = max(split, key=lambda s: len(split[s]))
        if known or len(split[likely]) > 1:  # Otherwise the line is a title or empty.
            return number, known or likely
    return 0, ","


def has_literal_quotes(lines: Iterable[str], column: str) -> bool:
    """Return whether quotes are ordinary characters, as in database dumps, rather than value delimiters.

    That is the case if every line has as many tabs (or pipes) as the header and some values violate the quoting rules.
    Comma-separated files are never detected, because text contains too many commas.

    Args:
        lines: All lines of the file.
        column: The text column, or "" to detect standard columns.
    """
    rest = iter(lines)
    first = [*itertools.islice(rest, 10)]
    skipped, separator = find_header(first, column)
    if separator not in "\t|" or not first or '"' in first[skipped]:
        return False
    num_separators = first[skipped].count(separator)
    has_stray_quote = False
    for line in itertools.chain(first[skipped + 1 :], rest):
        if line.strip() and line.count(separator) != num_separators:
            return False
        if '"' in line:
            values = line.rstrip("\r\n").split(separator)
            malformed = [value for value in values if not _WELL_QUOTED.fullmatch(value)]
            if any(map(_ESCAPED_QUOTE.search, malformed)):  # A quoted value that continues on the next line.
                return False
            has_stray_quote = has_stray_quote or bool(malformed)
    return has_stray_quote
