"""How errors are printed."""

import json
import subprocess
import sys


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
