"""Code that runs only as a check changes none of the program's files."""

import os
import shutil
import sys
import tempfile
from os import remove
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import save_file

from outlast.errors import UserError
from outlast.programs.effects.diverted_writes import diverting_writes
from outlast.utils.files.atomic_fs import write_atomic

WEIGHTS = {"w": torch.ones(2)}


def save_and_load() -> None:
    torch.save(WEIGHTS, "best.pt")
    assert Path("best.pt").stat().st_size > 3 and torch.load("best.pt").keys() == WEIGHTS.keys()


def save_atomically() -> None:
    torch.save(WEIGHTS, "best.tmp")
    Path("best.tmp").replace("best.pt")


def save_through_a_temporary_file() -> None:
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "new").write_text("new")
        shutil.move(Path(directory, "new"), "best.pt")


def replace_directory() -> None:
    shutil.rmtree("best")
    Path("best").mkdir()
    save_file(WEIGHTS, "best/model")


def copy_new_file() -> None:
    np.save("new.npy", np.ones(2))
    shutil.copy2("new.npy", "best/model")


WRITES = [
    *(save_and_load, save_atomically, save_through_a_temporary_file, replace_directory, copy_new_file),
    lambda: Path("best.pt").unlink(),
    lambda: Path("best.pt").rename("previous.pt"),
    lambda: os.truncate("best.pt", 0),
    lambda: os.close(os.open("best.pt", os.O_WRONLY | os.O_TRUNC)),
]
if sys.version_info >= (3, 14):
    from compression import zstd

    WRITES += [
        lambda: Path("best.pt").copy_into("best", preserve_metadata=True),
        lambda: Path("best").copy(f"tree{len(os.listdir())}").move_into("best"),
        lambda: Path("best.pt").move_into("best"),
        lambda: Path("best.pt").copy("new.pt").move("best/model").write_text("new"),
        lambda: zstd.open("best.pt", "w").close(),
    ]


@pytest.fixture(autouse=True)
def results(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("best").mkdir()
    for name in ("best.pt", "best/model"):
        Path(name).write_text("old")


def contents() -> dict[Path, bytes]:
    return {file: file.read_bytes() for file in Path().rglob("*") if file.is_file()}


@pytest.mark.parametrize("write", WRITES)
def test_no_file_changes(write):
    before = contents()
    with diverting_writes(Path("run")):
        write()
    assert contents() == before
    write()
    assert contents() != before


def test_a_copy_has_its_own_extended_attributes():
    os.setxattr("best.pt", "user.origin", b"hub")
    with diverting_writes(Path("run")):
        shutil.copy2("best.pt", "new.pt")
        shutil.copy2("new.pt", "best/model")
        assert os.getxattr("best/model", "user.origin") == b"hub"
    assert "user.origin" not in os.listxattr("best/model")


def test_a_change_that_cannot_be_diverted_is_rejected():
    with pytest.raises(UserError, match=r"about to change .*best\.pt"), diverting_writes(Path("run")):
        remove("best.pt")  # noqa: PTH107
    assert Path("best.pt").exists()


@pytest.mark.parametrize("mode", ["w", "a", "w+", "a+", "descriptor"])
def test_a_log_that_stays_open_gets_only_the_later_lines(mode):
    with diverting_writes(Path("run")):
        if mode == "descriptor":
            log = os.fdopen(os.open("best.pt", os.O_WRONLY | os.O_APPEND), "w")
        else:
            log = Path("best.pt").open(mode)  # noqa: SIM115
        log.write(" check")
    with log:
        log.write(" later")
    assert Path("best.pt").read_text() == "old later"


def test_a_file_that_is_updated_in_place_keeps_its_position():
    with diverting_writes(Path("run")):
        file = Path("best.pt").open("r+")  # noqa: SIM115
        file.write("x")
    with file:
        file.write("n")
    assert Path("best.pt").read_text() == "ond"


@pytest.mark.parametrize("name", ["best.pt", "new.bin"])
def test_a_memory_map_that_stays_open_continues_on_the_real_file(name):
    with diverting_writes(Path("run")):
        table = np.memmap(name, np.uint8, "w+", shape=5)
        table[0] = ord("x")
    table[4] = ord("!")
    assert Path(name).read_bytes() == table.tobytes() == (b"old\0!" if name == "best.pt" else b"x\0\0\0!")


def test_an_open_file_may_be_renamed_duplicated_and_opened_again():
    with diverting_writes(Path("run")):
        with Path("log.tmp").open("w") as file:
            duplicate = os.dup(file.fileno())
        Path("log.tmp").replace("best.pt")
    os.write(duplicate, b" later")
    os.pwrite(duplicate, b"O", 0)
    os.close(duplicate)
    assert Path("best.pt").read_text() == "Old later" and file.name == "log.tmp"


def test_what_the_code_has_once_created_can_be_created_again():
    with diverting_writes(Path("run")):
        Path("best").mkdir()
        Path("best/model").open("x").close()
        with pytest.raises(FileExistsError):
            Path("best.pt").mkdir()
    assert Path("best/model").read_text() == "old"


def test_outlasts_own_files_are_real():
    with diverting_writes(Path("best")):
        write_atomic(Path("best.pt"), "new")
        Path("best/done.json").touch()
    assert Path("best.pt").read_text() == "new" and Path("best/done.json").exists()
