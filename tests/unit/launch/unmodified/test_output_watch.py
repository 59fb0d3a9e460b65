"""Which of the paths that a script writes count as its own."""

from pathlib import Path

import pytest

from outlast.launch.unmodified.output_watch import _is_internal
from outlast.state.outputs.journal import Journal


def test_an_empty_cache_variable_hides_no_output(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    journal = Journal(str(tmp_path / "store"), str(tmp_path / "run"), str(tmp_path))
    (entered := tmp_path / "outputs").mkdir()
    monkeypatch.chdir(entered)  # as Hydra can
    monkeypatch.setenv("HF_DATASETS_CACHE", "")
    assert not _is_internal(journal, entered / "model.pt")
    monkeypatch.setenv("HF_DATASETS_CACHE", str(entered))
    assert _is_internal(journal, entered / "model.pt")
