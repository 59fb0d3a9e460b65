"""The fallback home directory, for containers with an unknown user id and a missing or read-only home."""

import getpass
import os
import pwd
from pathlib import Path
from typing import Any

import pytest

from outlast.utils.host.home_dir import ensure_writable_home

HOME_VARIABLES = (
    "HOME",
    "USER",
    "LOGNAME",
    "LNAME",
    "USERNAME",
    "XDG_CACHE_HOME",
    "XDG_STATE_HOME",
    "MPLCONFIGDIR",
    "TRITON_HOME",
)


@pytest.fixture
def unknown_user(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Path:
    """Remove this user's passwd entry and home variables. Return the temporary directory."""

    def find(_: int) -> Any:
        raise KeyError("uid not found")

    for name in HOME_VARIABLES:
        monkeypatch.setenv(name, "")  # so that monkeypatch restores what the test sets
        monkeypatch.delenv(name)
    monkeypatch.setattr(pwd, "getpwuid", find)
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    return tmp_path


def test_user_without_a_home_gets_a_private_one(unknown_user: Path) -> None:
    ensure_writable_home()
    assert Path.home() == unknown_user / f"outlast-{os.getuid()}"
    assert Path.home().stat().st_mode & 0o777 == 0o700
    assert getpass.getuser() == f"uid{os.getuid()}"


def test_read_only_home_is_kept(unknown_user: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", "/")
    monkeypatch.setenv("XDG_CACHE_HOME", "/given")
    monkeypatch.setattr(os, "access", lambda *_: False)
    ensure_writable_home()
    assert (os.environ["HOME"], os.environ["XDG_CACHE_HOME"]) == ("/", "/given")
    assert Path(os.environ["XDG_STATE_HOME"]).is_relative_to(unknown_user)


def test_world_writable_fallback_is_not_used(unknown_user: Path) -> None:
    (unknown_user / f"outlast-{os.getuid()}").mkdir()
    (unknown_user / f"outlast-{os.getuid()}").chmod(0o777)
    ensure_writable_home()
    assert Path.home().parent == unknown_user and Path.home().name != f"outlast-{os.getuid()}"


def test_writable_home_is_unchanged(unknown_user: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(unknown_user / "not" / "there" / "yet"))
    ensure_writable_home()
    assert Path.home() == unknown_user / "not" / "there" / "yet" and "XDG_CACHE_HOME" not in os.environ
