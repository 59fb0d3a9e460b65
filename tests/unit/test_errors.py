"""How errors are printed."""

import errno

import pytest

from outlast.errors import ConfigError, UnavailableError, UnsavedError, error_line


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


@pytest.mark.parametrize(
    ("cause", "code"),
    [
        (OSError(errno.ENOSPC, "No space left on device"), 1),
        (OSError(errno.EADDRINUSE, "Address already in use"), 1),
        (ConnectionRefusedError(), 1),
        (TimeoutError(), 1),
        (UnavailableError("no lighthouse"), 1),
        (PermissionError(errno.EACCES, "Permission denied"), 2),
        (FileNotFoundError(errno.ENOENT, "No such file or directory"), 2),
        (ConfigError("--groups 0"), 2),
    ],
)
def test_exit_code_2_is_only_for_causes_that_waiting_does_not_fix(cause: Exception, code: int) -> None:
    try:
        raise cause
    except Exception:
        assert (ConfigError("explained").exit_code, UnsavedError("explained").exit_code) == (code, 3)
