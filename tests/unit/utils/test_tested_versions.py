"""The warning about a library that is newer than any tested release."""

import pytest
from packaging.version import Version
from paths import ROOT
from pins import PINS, parse_pins

from outlast.utils.tested_versions import NEWEST_TESTED, warn_if_untested


@pytest.mark.parametrize("library", NEWEST_TESTED)
def test_no_pinned_version_counts_as_untested(library: str) -> None:
    environments = [PINS, *(parse_pins(file.read_text()) for file in ROOT.glob("scripts/titan-*.txt"))]
    newest = max(Version(pins[library]) for pins in environments if library in pins)
    assert Version(NEWEST_TESTED[library]).release >= newest.release[:2]


@pytest.mark.parametrize(
    ("version", "warns"),
    [("1.9.0", False), ("2.6.99", False), ("unknown", False), ("2.7.0.dev0", True), ("2.10.0", True), ("3.0rc1", True)],
)
def test_a_newer_minor_version_is_reported_once(
    version: str, warns: bool, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setitem(NEWEST_TESTED, "library", "2.6")
    for _ in range(2):
        warn_if_untested("library", version)
    lines = capsys.readouterr().out.splitlines()
    assert len(lines) == warns
    assert all(f"library up to 2.6, but {version} is installed" in line for line in lines)
