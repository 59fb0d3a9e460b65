"""How errors are printed."""

import pytest

from outlast.errors import error_line


@pytest.mark.parametrize(
    ("message", "line"),
    [
        ("--groups 0: expected 1 to 1000", "outlast: --groups 0: expected 1 to 1000"),
        ("outlast.run: no optimizer was given", "outlast: no optimizer was given (in outlast.run)"),
        ("outlast.run was called twice: expected once", "outlast: outlast.run was called twice: expected once"),
    ],
)
def test_an_error_has_one_prefix(message: str, line: str) -> None:
    assert error_line(message) == line
