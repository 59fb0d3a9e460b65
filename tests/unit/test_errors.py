"""How errors are printed."""

import errno
import json
import subprocess
import sys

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


def test_a_rank_that_is_stopped_while_it_reports_leaves_no_partial_error_file(tmp_path, monkeypatch) -> None:
    """torchrun parses the file of every rank that has failed."""
    file = tmp_path / "error.json"
    monkeypatch.setenv("TORCHELASTIC_ERROR_FILE", str(file))
    stopped = "import json, os; json.JSONEncoder.iterencode = lambda *_, **__: os._exit(143)"
    report = "from outlast.errors import report_exit; report_exit('why', 2)"
    assert subprocess.run([sys.executable, "-c", f"{stopped}; {report}"]).returncode == 143
    assert not file.exists()
    subprocess.run([sys.executable, "-c", report], check=True)
    assert json.loads(file.read_text())["message"]["message"] == "why"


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
