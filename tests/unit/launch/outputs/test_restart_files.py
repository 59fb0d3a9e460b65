"""What a start must not see, which manifests are trusted, and which versions a host keeps."""

import json
import os
import shutil
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from outlast.launch.outputs.journal import CLOCK_TICK_NS, Journal
from outlast.launch.outputs.places import RestorePlaces
from outlast.launch.outputs.records import Directory, FilesStored, Launch, Preparation, Rename, Role, Start, Write
from outlast.launch.outputs.restarts import capture
from outlast.launch.outputs.restarts.arrival import Arrival
from outlast.launch.outputs.restarts.cache_choice import CacheChoice
from outlast.launch.outputs.restarts.manifest import Entry, Kind, Manifest, ManifestId, Manifests, hash_of_start
from outlast.launch.outputs.restarts.observer import FileObserver
from outlast.launch.outputs.restarts.ownership import RunFiles, names_to_hide
from outlast.launch.outputs.restarts.retention import prune_disk
from outlast.launch.outputs.restarts.storage import SMALL_BYTES, FileStorage
from outlast.launch.outputs.restarts.stored_versions import on_checkpoint_stored
from outlast.launch.start_files import StartFiles

ENTRY = ["file", 1, 2, "ab", True, ""]


def new_journal(cwd: Path, store: str = "") -> Journal:
    (cwd / "run").mkdir(parents=True)
    journal = Journal(store, str(cwd / "run"), str(cwd))
    journal.note(Launch(1))
    return journal


@pytest.mark.parametrize(
    ("neighbor", "hidden", "hidden_with_caches"),
    [
        ("result", ["out"], ["out"]),
        ("prepared", ["out"], ["out"]),
        ("large", ["out/best.pt"], ["out"]),
        ("consulted", ["out/best.pt"], ["out"]),
        ("unknown", ["out/best.pt"], ["out"]),
        ("shared", ["out/best.pt"], ["out/best.pt"]),
    ],
)
def test_a_directory_is_hidden_unless_it_holds_a_cache_or_the_file_of_another(
    tmp_path: Path, neighbor: Any, hidden: list[str], hidden_with_caches: list[str]
) -> None:
    journal = new_journal(tmp_path)
    out = tmp_path / "out"
    out.mkdir()
    (out / "best.pt").touch()
    (out / "other").write_bytes(bytes(SMALL_BYTES + (neighbor == "large")))
    journal.note(Directory(str(out), "new", is_created=True), Role(str(out / "best.pt"), "result"))
    if neighbor != "unknown":
        journal.note(Write(str(out / "other"), in_training=False, is_owned=True))
    if neighbor in ("result", "consulted", "shared"):
        journal.note(Role(str(out / "other"), neighbor))
    files = RunFiles.of(journal, journal.read())
    assert names_to_hide(journal, files, hides_caches=False) == hidden
    assert names_to_hide(journal, files, hides_caches=True) == hidden_with_caches


def test_a_directory_that_holds_the_run_directory_is_never_hidden(tmp_path: Path) -> None:
    journal = new_journal(tmp_path)
    journal.note(Directory(journal.run_dir, "new", is_created=True))
    assert names_to_hide(journal, RunFiles.of(journal, journal.read()), hides_caches=True) == []


def parse(entries: object) -> Manifest | None:
    return Manifest.parse(json.dumps({"entries": entries, "originals": {}}).encode())


@pytest.mark.parametrize("name", ["", "/etc/passwd", "../up", "a/../../up", "a//b", "./a", "a/", "a\0b"])
def test_a_manifest_with_a_malformed_name_is_damaged(name: str) -> None:
    assert parse({"a/b": ENTRY}) == Manifest({"a/b": Entry(Kind.FILE, 1, 2, "ab", True)})
    assert parse({name: ENTRY}) is None


@pytest.mark.parametrize(
    ("index", "value"), [(0, "socket"), (1, "many"), (1, 1e999), (2, None), (3, "../x"), (5, "\0")]
)
def test_a_manifest_with_a_malformed_field_is_damaged(index: int, value: object) -> None:
    assert parse({"a": [*ENTRY[:index], value, *ENTRY[index + 1 :]]}) is None


@pytest.mark.parametrize("data", [b"", b"[]", b"{}", b"\xff", b'{"entries": [], "originals": {}}'])
def test_what_is_no_manifest_is_damaged(data: bytes) -> None:
    assert Manifest.parse(data) is None


def test_a_manifest_changes_no_file_outside_the_scripts_places(tmp_path: Path) -> None:
    journal = new_journal(tmp_path / "cwd")
    paths = {"train.py": tmp_path / "cwd/train.py", f"_root{tmp_path}/notes.txt": tmp_path / "notes.txt"}
    for path in paths.values():
        path.write_text("the user's")
    empty = Entry(Kind.FILE, hash=hash_of_start(paths["train.py"], 0))
    Arrival(journal, FileStorage(journal), Manifest(dict.fromkeys(paths, empty)), [], is_repeated=False).restore()
    assert {path.read_text() for path in paths.values()} == {"the user's"} and not journal.read().owned


@pytest.mark.parametrize(
    ("stored_step", "kept", "steps"), [(None, {"8", "12"}, [8, 12]), (4, {"4", "8", "12"}, [4, 8, 12])]
)
def test_a_host_keeps_the_versions_from_the_checkpoint_that_a_resume_may_use(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, stored_step: int | None, kept: set[str], steps: list[int]
) -> None:
    """The disk has the checkpoint of step 8, and that of step 12 is being written."""
    journal = new_journal(tmp_path, store="s3://bucket" if stored_step else "")
    if stored_step:
        journal.note(FilesStored(1, stored_step))
    storage = FileStorage(journal)
    manifests = Manifests(journal.run_dir)
    monkeypatch.setattr(manifests, "checkpoint_steps", lambda training: [8])
    (tmp_path / "best.pt").touch()
    for step in (2, 4, 8, 12):
        manifests.write(ManifestId(1, step), Manifest({"best.pt": Entry(Kind.MODEL, hash=str(step))}))
        storage.copy(tmp_path / "best.pt", "kept", str(step))
    prune_disk(journal, storage, manifests)
    assert storage.files_in("kept").keys() == kept
    assert [id.step for id in manifests.ids()] == steps


def write_samples(journal: Journal, count: int) -> list[Path]:
    """Begin to train, and write some files into a new directory."""
    directory = Path(journal.cwd, "samples")
    directory.mkdir()
    journal.note(Preparation(2, 0), Start(3), Directory(str(directory), "new", is_created=True, in_training=True))
    paths = [directory / f"{number}.txt" for number in range(count)]
    journal.note(*(Write(str(path), in_training=True, replaces=True, is_owned=True) for path in paths))
    for path in paths:
        path.write_text("first")
    settled_ns = time.time_ns() + CLOCK_TICK_NS
    while directory.stat().st_ctime_ns <= settled_ns:  # a file from the present tick of that clock is hashed again
        os.utime(directory)
    return paths


def test_an_unchanged_file_costs_a_checkpoint_only_its_status(tmp_path: Path) -> None:
    def counting(name: str, function: Callable[..., Any], calls: Counter[str]) -> Callable[..., Any]:
        def call(*args: Any, **kwargs: Any) -> Any:
            if str(tmp_path) in str(args):  # another test's thread or finalizer may call these functions too
                calls[name] += 1
            return function(*args, **kwargs)

        return call

    def calls_of_second_checkpoint(num_files: int) -> Counter[str]:
        journal = new_journal(tmp_path / str(num_files) / "cwd", store=str(tmp_path / "store"))
        write_samples(journal, num_files)
        builder = capture.ManifestBuilder(journal, FileStorage(journal))
        first = builder.build()
        calls = Counter[str]()
        with pytest.MonkeyPatch.context() as patch:
            for owner, name in ((os, "lstat"), (os, "stat"), (capture, "extend_hash"), (Path, "__fspath__")):
                patch.setattr(owner, name, counting(name, getattr(owner, name), calls))
            assert builder.build() == first
        return calls

    # One call decides whether a file is stored, and the other whether it has changed.
    assert calls_of_second_checkpoint(110) - calls_of_second_checkpoint(10) == {"lstat": 200}


def test_a_checkpoint_has_the_changes_that_nobody_was_seen_to_make(tmp_path: Path) -> None:
    journal = new_journal(tmp_path / "cwd", store=str(tmp_path / "store"))
    changed, deleted, unchanged = write_samples(journal, 3)
    builder = capture.ManifestBuilder(journal, FileStorage(journal))
    first = builder.build().entries

    status = changed.stat()
    changed.write_text("other")
    os.utime(changed, ns=(status.st_atime_ns, status.st_mtime_ns))
    deleted.unlink()
    unchanged.with_name("new.txt").touch()
    second = builder.build().entries
    assert second.keys() == {"samples", "samples/0.txt", "samples/2.txt", "samples/new.txt"}
    assert second["samples/0.txt"].hash == hash_of_start(changed, 5) != first["samples/0.txt"].hash
    assert second["samples/2.txt"] == first["samples/2.txt"]


def test_a_rank_parses_a_manifest_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    journal = new_journal(tmp_path / "cwd", store=str(tmp_path / "store"))
    observer = FileObserver(journal)
    observer.manifests.write(ManifestId(1, 4), Manifest())
    assert observer.manifests.all() == [Manifest()]
    monkeypatch.delattr(Manifest, "parse")
    on_checkpoint_stored(journal, (1, 4))
    assert journal.read().newest_with_files == (1, 4)


def rename_users_file(journal: Journal, source: str, target: str) -> None:
    """Rename a file as the code before training does."""
    path = Path(journal.cwd, source)
    journal.note(Rename(str(path), f"{journal.cwd}/{target}", path.stat().st_ino))
    path.replace(Path(journal.cwd, target))


def write_result(journal: Journal, name: str) -> None:
    path = Path(journal.cwd, name)
    journal.note(Write(str(path), in_training=True, replaces=True, is_owned=True))
    path.write_text("result")


def contents(cwd: Path) -> dict[str, str]:
    files = (path for path in cwd.rglob("*") if path.is_file() and not path.is_relative_to(cwd / "run"))
    return {str(path.relative_to(cwd)): path.read_text() for path in files}


def test_a_start_that_fails_before_its_rename_keeps_the_users_file_although_the_target_exists(tmp_path: Path) -> None:
    journal = new_journal(tmp_path)
    (tmp_path / "model").write_text("the user's")
    (tmp_path / "model.bak").write_text("older")
    FileStorage(journal).copy(tmp_path / "model.bak", "original", "model.bak")  # the script has read it
    rename_users_file(journal, "model", "model.bak")
    write_result(journal, "model")

    files = StartFiles(journal, print)
    files.before_start()
    assert contents(tmp_path) == {"model": "the user's", "model.bak": "older"}
    files.close(is_finished=False)
    assert contents(tmp_path) == {"model": "result", "model.bak": "the user's"}


def test_a_rename_in_a_directory_that_is_renamed_next_is_reversed(tmp_path: Path) -> None:
    journal = new_journal(tmp_path)
    (tmp_path / "out").mkdir()
    (tmp_path / "out/log").write_text("the user's")
    rename_users_file(journal, "out/log", "out/log.old")
    rename_users_file(journal, "out", "backup")
    write_result(journal, "out")

    files = StartFiles(journal, print)
    files.before_start()
    assert contents(tmp_path) == {"out/log": "the user's"}
    files.close(is_finished=False)
    assert contents(tmp_path) == {"out": "result", "backup/log.old": "the user's"}


@pytest.mark.parametrize("is_interrupted", [False, True], ids=["after a launch", "during a start"])
def test_a_rename_is_reversed_in_a_copy_of_the_working_directory(tmp_path: Path, is_interrupted: bool) -> None:
    journal = new_journal(tmp_path / "first")
    journal.file.unlink()
    journal.note_launch()
    (tmp_path / "first/model").write_text("the user's")
    rename_users_file(journal, "model", "model.bak")
    write_result(journal, "model")
    if is_interrupted:
        StartFiles(journal, print).before_start()

    cwd = shutil.copytree(tmp_path / "first", tmp_path / "second")
    journal = Journal("", str(cwd / "run"), str(cwd))
    journal.note_launch()
    files = StartFiles(journal, print)
    files.open()
    files.before_start()
    assert contents(cwd) == {"model": "the user's"}
    files.close(is_finished=False)
    assert contents(cwd) == {"model": "result", "model.bak": "the user's"}


@pytest.mark.parametrize("hides_caches", [False, True])
def test_a_restart_that_fails_is_repeated_once_with_the_opposite_choice_of_caches(hides_caches: bool) -> None:
    choice = CacheChoice()
    choice.on_start(hides_caches, has_trained=True, has_alternative=True)
    assert choice.retry() and choice.hides_next != hides_caches
    choice.on_start(choice.hides_next, has_trained=True, has_alternative=True)
    assert not choice.retry()


@pytest.mark.parametrize(
    ("name", "is_allowed"),
    [
        (".cache/mine/checkpoints/model.pt", True),
        (".cache/mine/.hidden", False),
        (".cache/mine/module.py", False),
        (".cache/mine/../other/model.pt", False),
        (".cache/mine/link/model.pt", False),
        (".cache/other/model.pt", False),
        (".config/mine/model.pt", False),
    ],
)
def test_the_only_hidden_place_for_a_result_is_a_named_directory_in_the_homes_cache(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, is_allowed: bool
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    journal = new_journal(tmp_path / "work")
    for directory in (".cache", ".cache/mine", ".config/mine"):
        (tmp_path / directory).mkdir(parents=True)
        journal.note(Directory(str(tmp_path / directory)))
    (tmp_path / ".cache/mine/link").symlink_to(tmp_path / ".cache/other")
    assert RestorePlaces(journal, journal.read()).allows(f"_root{tmp_path}/{name}") == is_allowed
