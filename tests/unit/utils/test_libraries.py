"""The check of a library on its first use."""

import sys
from pathlib import Path

import pytest

from outlast.errors import ConfigError
from outlast.utils.libraries import NEWEST_PYTHON, OPTIONAL_LIBRARIES, OptionalLibrary, require_library


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return a directory of installed packages, with an empty one for a library of which 0.9 to 0.x are supported."""
    monkeypatch.setitem(OPTIONAL_LIBRARIES, "library", OptionalLibrary("trainer", "0.9", "1"))
    (tmp_path / "library").mkdir()
    monkeypatch.syspath_prepend(tmp_path)
    return tmp_path


def install(site: Path, package: str, version: str) -> None:
    (site / "library/__init__.py").write_text("raise AssertionError('the check imported the library')")
    (metadata := site / f"{package}-{version}.dist-info").mkdir()
    (metadata / "METADATA").write_text(f"Name: {package}\nVersion: {version}\n")


@pytest.mark.parametrize("version", ["0.9", "0.9.0+cpu", "0.10.1", "0.23.0.dev0"])
def test_a_supported_release_is_accepted(version: str, site: Path) -> None:
    install(site, "library", version)
    require_library("library", "the feature")


@pytest.mark.parametrize("version", ["0.8.11", "1.0.0", "1.0rc1", "10.2"])
def test_another_release_is_named_with_the_remedy(version: str, site: Path) -> None:
    install(site, "library", version)
    with pytest.raises(ConfigError) as raised:
        require_library("library", "the feature")
    remedy = "in outlast's clone, run pip install '.[trainer]'"
    assert str(raised.value) == f"the feature needs library>=0.9,<1, but {version} is installed: {remedy}"


def test_a_feature_may_need_a_later_release(site: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(OPTIONAL_LIBRARIES, "library")
    install(site, "library", "0.9.1")
    with pytest.raises(ConfigError, match=r"needs library>=0.10, but 0.9.1 is installed: pip install 'library>=0.10'"):
        require_library("library", "the feature", oldest="0.10")


@pytest.mark.usefixtures("site")
def test_a_directory_of_the_same_name_is_not_the_library() -> None:
    with pytest.raises(ConfigError, match=r"the feature needs library, which isn't installed: .*\[trainer\]"):
        require_library("library", "the feature")


@pytest.mark.usefixtures("site")
def test_the_remedy_names_another_python_only_if_the_library_needs_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(NEWEST_PYTHON, "library", sys.version_info[:2])
    with pytest.raises(ConfigError, match="isn't installed: in outlast's clone"):
        require_library("library", "the feature")

    monkeypatch.setitem(NEWEST_PYTHON, "library", (3, 12))
    with pytest.raises(ConfigError, match=r"isn't installed: use Python 3\.12, the newest that library supports, and "):
        require_library("library", "the feature")


def test_a_package_of_another_name_may_provide_the_module(site: Path) -> None:
    install(site, "library_nightly", "0.1")
    require_library("library", "the feature")
