"""Which source files count as calling outlast themselves."""

from pathlib import Path

import pytest

from outlast.unmodified.detection import has_outlast_call
from outlast.utils.user_sources import read_source


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("def main():\n    import outlast as o\n    o.run()", True),
        ("from outlast import run as start", True),
        ("import outlast.errors\noutlast.run()", True),
        ("from outlast import hf\nhf.survive(trainer)", True),
        ("importlib.import_module('outlast.lightning').survive(trainer)", True),
        ("import outlast\noutlast.batches(loader)", False),
        ("from outlast import batches\nsubprocess.run([])", False),
        ("# import outlast\nwandb.run", False),
        ("import outlast; outlast.run(", False),
    ],
)
def test_only_a_reference_to_run_or_survive_counts(tmp_path: Path, text: str, expected: bool) -> None:
    (tmp_path / "train.py").write_text(text)
    assert has_outlast_call(read_source(tmp_path / "train.py")) == expected
