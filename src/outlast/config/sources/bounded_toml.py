"""TOML parsing with limits on size, nesting and the length of keys and numbers."""

import re
import tomllib
from pathlib import Path
from typing import Any

from outlast.utils.files.bounded_json import LimitError, read_user_text

MAX_CHARS = 1 << 20
"""Maximum length of a config file, after decompression."""
MAX_DEPTH = 16
"""Maximum nesting of arrays and inline tables, and maximum parts of a dotted key, which cost `tomllib` quadratic
memory."""
MAX_WORD_CHARS = 1000
"""Maximum length of an unquoted key or number. Python can't print integers that are a few times longer."""

# Closing quotes are optional, so that an unterminated string is scanned only once.
_STRING_OR_COMMENT = re.compile(
    r'"""(?:[^"\\]+|\\.|"(?!""))*"{0,5}'
    r"|'''(?:[^']+|'(?!''))*'{0,5}"
    r'|"(?:[^"\\\n]+|\\.)*"?'
    r"|'[^'\n]*'?"
    r"|#[^\n]*",
    re.DOTALL,
)


def load(file: Path) -> dict[str, Any]:
    """Parse a TOML file, which may be compressed or in any Unicode encoding.

    Raises:
        OSError: The file can't be read.
        ValueError: The file is not text (`NotTextError`), is invalid, or exceeds a limit (`LimitError`).
    """
    return loads(read_user_text(file, MAX_CHARS, newline=None))


def loads(text: str) -> dict[str, Any]:
    """Parse a TOML document like `tomllib.loads`, within limits.

    Raises:
        ValueError: The document is invalid, or exceeds a limit (`LimitError`).
    """
    structure = _STRING_OR_COMMENT.sub(" ", text)
    depth = 0
    for bracket in re.findall(r"[][{}]", structure):
        depth += 1 if bracket in "[{" else -1
        if depth > MAX_DEPTH:
            raise LimitError(f"found more than the limit of {MAX_DEPTH} levels of nesting")
    if any(key.count(".") >= MAX_DEPTH for key in re.split(r"[][{}=,\n]", structure)):
        raise LimitError(f"found a dotted key of more than {MAX_DEPTH} parts")
    if (longest := max(map(len, re.findall(r"[\w-]+", structure)), default=0)) > MAX_WORD_CHARS:
        raise LimitError(f"found a key or number of {longest:,} characters, expected at most {MAX_WORD_CHARS:,}")
    return tomllib.loads(text)
