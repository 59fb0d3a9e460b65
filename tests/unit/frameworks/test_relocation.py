"""A trainer's directory follows the run to another working directory only if the script's own choice does."""

import shutil
from pathlib import Path

import pytest

from outlast.frameworks.relocation import relocate, replace_dirs


@pytest.mark.parametrize(
    ("saved_dir", "own_dir", "old_cwd", "cwd", "expected"),
    [
        ("/a/out", "/b/out", "/a", "/b", "/b/out"),
        ("/a", "/b", "/a", "/b", "/b"),
        ("/a/out-10h", "/b/out-11h", "/a", "/b", "/b/out-10h"),
        ("/a/b/out-10h", "/a/out-11h", "/a/b", "/a", "/a/out-10h"),
        ("/a/out-10h", "/a/out-11h", "/a", "/a", "/a/out-10h"),
        ("/a/out", "/a/out", "/a", "/b", "/a/out"),
        ("/a/logs/version_0", "/a/logs/version_1", "/a", "/b", "/a/logs/version_0"),
        ("/a/logs/version_0", "/a/logs/version_1", "/a", "/a/logs", "/a/logs/version_0"),
        ("/ab/out", "/b/out", "/a", "/b", "/ab/out"),
        ("/a/out", "/b/out", None, "/b", "/a/out"),
    ],
)
def test_where_a_directory_goes(saved_dir, own_dir, old_cwd, cwd, expected) -> None:
    assert relocate(saved_dir, own_dir, old_cwd, cwd, []) == expected


def test_without_a_store_no_checkpoint_is_left_behind(tmp_path: Path) -> None:
    old, new = tmp_path / "old/out", tmp_path / "new/out"
    for directory, text in ((old, "this run's"), (new, "another run's")):
        directory.mkdir(parents=True)
        (directory / "best.ckpt").write_text(text)
    arguments = str(old), str(new), str(old.parent), str(new.parent), [str(old / "best.ckpt")]
    assert relocate(*arguments) == str(old)
    shutil.copy(old / "best.ckpt", new)
    assert relocate(*arguments) == str(new)


def test_the_innermost_directory_decides() -> None:
    state = {"best": {"/a/out/1.ckpt": 0.5}, "others": ["/a/out/fixed/2.ckpt", "/a/output", "/a/out", 3]}
    assert replace_dirs(state, {"/a/out": "/b/out", "/a/out/fixed": "/a/out/fixed"}) == {
        "best": {"/b/out/1.ckpt": 0.5},
        "others": ["/a/out/fixed/2.ckpt", "/a/output", "/b/out", 3],
    }
