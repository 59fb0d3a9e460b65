"""A patch applies whether its module is imported before or after it."""

import sys
from importlib import import_module
from pathlib import Path

import pytest

from outlast.utils.import_hooks import patched_when_imported
from outlast.utils.patching import replaced


def test_a_patch_lasts_from_the_import_to_the_end_of_its_block(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "late_library.py").write_text("value = 'original'")
    monkeypatch.syspath_prepend(tmp_path)
    finders = [*sys.meta_path]
    for _ in ("imported inside", "imported before"):
        with patched_when_imported("late_library", lambda module: replaced(module, "value", "patched")):
            assert import_module("late_library").value == "patched"
        assert import_module("late_library").value == "original" and sys.meta_path == finders
    del sys.modules["late_library"]
