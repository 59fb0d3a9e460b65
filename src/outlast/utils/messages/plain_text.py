"""Escaping of the control characters in text that outlast quotes, such as a user's error message or a run's name."""

import re

_COLOR = re.compile(r"\x1b\[[0-9;]*m")
_CONTROL = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")
"""Matches terminal controls except tab and newline, overrides of the writing direction, and unencodable surrogates."""


def escape_controls(text: str) -> str:
    r"""Return text that a terminal only displays: colors are dropped, and other controls are spelled out, as `\x1b`."""
    return _CONTROL.sub(lambda match: ascii(match[0])[1:-1], _COLOR.sub("", text))


def single_line(text: str) -> str:
    """Return text as one line without control characters."""
    return escape_controls(text).replace("\n", " ")
