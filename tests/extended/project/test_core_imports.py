"""Without extras, other commands say in one line what is missing."""

import re
import subprocess
from pathlib import Path

from tests.system.project.test_core_imports import minimal_python


def test_other_commands_say_in_one_line_which_extra_they_lack(tmp_path: Path) -> None:
    python = minimal_python(tmp_path / "venv")
    (tmp_path / "run/events").mkdir(parents=True)
    (tmp_path / "text.txt").write_text("Some text. " * 100)
    (tmp_path / "text.parquet").write_bytes(b"PAR1")
    (tmp_path / "text.txt.zst").write_bytes(b"\x28\xb5\x2f\xfd")
    for words, library in {
        "train": "grain",
        "launch --groups 2": "grain",
        "demo": "grain",
        "prepare --out corpus --vocab-size 300 text.txt": "tokenizers",
        "prepare --out corpus text.parquet": "pyarrow",
        "prepare --out corpus text.txt.zst": "pyarrow",
        "import some/model --to config.toml": "huggingface_hub",
        "export run --to model": "huggingface_hub",
        "plot run": "matplotlib",
    }.items():
        command = [python, "-m", "outlast.cli", *words.split()]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=300)
        extra = "plot" if library == "matplotlib" else "trainer"
        expected = rf"outlast: .* needs {library}, which isn't installed: .* pip install '\.\[{extra}\]'\n"
        assert done.returncode == 2 and re.fullmatch(expected, done.stderr), (words, done.stdout + done.stderr)
