"""In the mirror, a program sees what it would see in its own directory, and changes nothing there."""

import os
import shutil
import subprocess
import sys

import pytest
from replays import files_of

ENTER = """
import sys
from pathlib import Path
from outlast.tools.replay.mirror import Mirror
scratch, project = map(Path, sys.argv[1:])
Mirror(scratch / "mirror", project / "run").enter(str(project))
"""
PROGRAM = """
import os, shutil, sqlite3
from pathlib import Path
open("log.txt", "a").write(" more")
Path("out/deep/model.pt").write_text("replaced")
with open("../sibling.txt", "r+") as file:
    file.write("S")
os.write(os.open("linked/by-descriptor", os.O_WRONLY | os.O_APPEND), b"!")
Path("out/new.tmp").write_text("new")
os.replace("out/new.tmp", "out/best.pt")
os.remove("out/old.pt")
shutil.rmtree("rotated")
shutil.copy("log.txt", "run/copy.txt")
os.makedirs("out/a/b")
sqlite3.connect("data.db").execute("create table t (x)")
os.chdir("out/deep")
os.truncate("other.pt", 2)
os.chdir("../..")
for folder, _, names in sorted(os.walk(".", followlinks=True)):
    print(folder, [(name, Path(folder, name).read_bytes()[:20]) for name in sorted(names)])
print(Path("../sibling.txt").read_text())
"""


@pytest.fixture
def project(tmp_path):
    names = "log.txt out/deep/model.pt out/deep/other.pt out/best.pt out/old.pt rotated/1/x run/events ../sibling.txt"
    for name in (*names.split(), "../elsewhere/by-descriptor"):
        (file := tmp_path / "home/project" / name).parent.mkdir(parents=True, exist_ok=True)
        file.write_text(name)
    (tmp_path / "home/project/linked").symlink_to("../elsewhere")
    (tmp_path / "scratch").mkdir()
    return tmp_path / "home/project"


def run_in_mirror(project, code):
    before, words = (
        files_of(project.parent),
        [sys.executable, "-c", ENTER + code, project.parents[1] / "scratch", project],
    )
    done = subprocess.run(words, capture_output=True, text=True, timeout=60)
    assert files_of(project.parent) == before
    return done


def test_relative_writes_act_as_in_a_copy(project, tmp_path):
    copy = shutil.copytree(project.parent, tmp_path / "copy", symlinks=True) / "project"
    expected = subprocess.run([sys.executable, "-c", PROGRAM], cwd=copy, capture_output=True, text=True, check=True)
    found = run_in_mirror(project, PROGRAM)
    assert found.stdout == expected.stdout, found.stderr


def test_an_export_to_new_absolute_paths_is_diverted_and_found_again(project):
    code = """
import os, shutil
os.makedirs(out := project / ".cache/new")
os.close(os.open(out / "lock", os.O_RDWR | os.O_CREAT))
(out / "model.tmp").write_text("new")
os.replace(out / "model.tmp", project / "out/best.pt")
shutil.copy2(project / "out/best.pt", out)
(out / "last").symlink_to("best.pt")
print(sorted(os.listdir(out)), (out / "last").read_text())
shutil.rmtree(out)
print(out.exists())
"""
    done = run_in_mirror(project, code)
    assert done.stdout == "['best.pt', 'last', 'lock'] new\nFalse\n", done.stderr


@pytest.mark.skipif(sys.version_info < (3, 14), reason="needs `Path.copy`")
def test_pathlibs_copies_to_absolute_paths_are_diverted_with_their_attributes(project):
    os.setxattr(project / "log.txt", "user.origin", b"hub")
    code = """
import os
new = (project / "log.txt").copy(project / "new.txt", preserve_metadata=True).move_into(project / "out")
best = new.copy(project / "out/best.pt", preserve_metadata=True)
print(best.read_text(), os.getxattr(best, "user.origin"))
"""
    done = run_in_mirror(project, code)
    assert done.stdout == "log.txt b'hub'\n", done.stderr
    assert "user.origin" not in os.listxattr(project / "out/best.pt")


def test_absolute_writes_are_diverted_or_rejected(project):
    code = """
import tempfile
for make in (tempfile.TemporaryFile, tempfile.NamedTemporaryFile):
    make(dir=project.parents[1]).close()
open(project / "log.txt", "a").write(" more")
(project / "run/new.txt").write_text("new")
print((project / "log.txt").read_text(), (project / "run/new.txt").read_text())
(project / "out/old.pt").unlink()
"""
    done = run_in_mirror(project, code)
    assert done.stdout == "log.txt more new\n" and "old.pt although it isn't the leader" in done.stderr
