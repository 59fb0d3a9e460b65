"""The record of a program's source files."""

import json
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from outlast.programs.records.program_record import read_program, record_program, source_hashes


def test_a_source_file_is_read_again_only_after_an_edit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (script := tmp_path / "train.py").write_text("lr = 0.1")
    monkeypatch.setitem(sys.modules, "__main__", SimpleNamespace(__file__=str(script)))
    reads, read_bytes = list[Path](), Path.read_bytes
    monkeypatch.setattr(Path, "read_bytes", lambda file: reads.append(file) or read_bytes(file))

    first = read_program(tmp_path, record_program(tmp_path))
    assert source_hashes()[str(script)] == first.sources[str(script)]
    assert reads.count(script) == 1

    script.write_text(f"lr = os.environ[{'RATE_OF_THE_EDIT'!r}]")
    second = read_program(tmp_path, record_program(tmp_path))
    assert str(script) in first.changed_sources() and str(script) not in second.changed_sources()
    assert second.variables.keys() - first.variables.keys() == {"RATE_OF_THE_EDIT"}


def test_a_record_with_an_earlier_name_in_survive_is_read(tmp_path: Path) -> None:
    record_id = record_program(tmp_path)
    (file,) = tmp_path.rglob(f"{record_id}*")
    stored = json.loads(file.read_text()) | {"options": {"survive": "save_every=5,untracked=save_every"}}
    file.write_text(json.dumps(stored))
    assert read_program(tmp_path, record_id).options.survive == "checkpoint_every=5,untracked=save_every"
