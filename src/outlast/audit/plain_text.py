"""Makes text from users and event files safe to display."""

import re

_UNSAFE = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff\ufffe\uffff]")
"""Matches control characters, bidirectional overrides, and code points that UTF-8 or XML can't encode."""


def printable(text: str) -> str:
    """Return the text on one line, with control characters written as escape sequences of Python strings."""
    return _UNSAFE.sub(lambda match: ascii(match[0])[1:-1], text)
