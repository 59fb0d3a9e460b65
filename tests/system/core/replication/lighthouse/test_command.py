"""Error reporting of the `outlast lighthouse` command."""

import subprocess
import sys
from pathlib import Path

import pytest

from outlast.cli import main


@pytest.mark.parametrize(
    ("args", "expected"),
    [
        (["--bind", "here"], "argument --bind: here: expected HOST:PORT, such as 127.0.0.1:29510"),
        (["--bind", "[::1"], "argument --bind: [::1: expected HOST:PORT"),
        (["--bind", "192.0.2.1:1"], "can't listen on 192.0.2.1:1: "),
        (["--min-replicas", "0"], "argument --min-replicas: 0: expected an integer, 1 or more"),
        (["--join-timeout-ms", "0.5"], "argument --join-timeout-ms: 0.5: expected an integer, 1 or more"),
        (["--tls-cert", "x"], "--tls-cert and --tls-key must be given together"),
        (["--state", "/dev/null/x"], "/dev/null/x can't be used for the lighthouse's state"),
    ],
)
def test_an_invalid_argument_gives_a_one_line_error(
    args: list[str], expected: str, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    assert main(["lighthouse", *args]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith("outlast: ") and expected in line


def test_a_missing_dependency_gives_a_one_line_error() -> None:
    code = "import sys; sys.modules['h2'] = None; from outlast.cli import main; sys.exit(main(['lighthouse']))"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)
    assert done.returncode == 2
    assert done.stderr.startswith("outlast: h2 isn't installed") and done.stderr.count("\n") == 1
