"""Which files belong in the store, as a function of a journal's records and the state of the disk."""

import pytest

from outlast.launch.outputs.history import History
from outlast.launch.outputs.records import (
    Checkpoint,
    Directory,
    FileVersion,
    Finding,
    Launch,
    Record,
    Start,
    Write,
)
from outlast.launch.outputs.selection import MAX_CREDENTIAL_BYTES, Disk, LocalFile, Reason, Selection, select_outputs

VERSION = FileVersion(1, 30)
LARGE = FileVersion(MAX_CREDENTIAL_BYTES + 1, 30)


def select(
    *records: Record, private: str = "", changed: str = "", is_finished: bool = True, version: FileVersion = VERSION
) -> Selection:
    """Select among the files that some records write. They are all newer than the first training's start."""
    history = History.of([Launch(10), Start(20), *records])
    for path in [*history.preparing]:
        history.add(Finding(path, "prepared", FileVersion(0, 0) if path == changed else version))
    files = [
        LocalFile(path, path.removeprefix("/cwd/"), version, 30, path in history.logs, is_private=path == private)
        for path in history.written
    ]
    names = {path: path.removeprefix("/cwd/") for path in (*history.caches, *history.checkpoints, *history.launch.lost)}
    return select_outputs(history, Disk(files, names=names, shared_dirs={"", "/cwd"}), is_finished)


def checkpoint(step: int, record: Checkpoint | None = None) -> list[Record]:
    path = f"/cwd/out/checkpoint-{step}"
    return [
        record or Checkpoint(path, "resumable", step),
        Write(f"{path}/model", "model"),
        Write(f"{path}/optimizer.pt"),
    ]


@pytest.mark.parametrize(
    ("name", "result", "is_uploaded"),
    [
        ("vocab", Write("/cwd/model.pt", "tensors"), True),
        ("vocab", Write("/cwd/train.log", "log"), False),
        ("data/rows", Write("/cwd/model.pt", "model"), False),
        ("out/vocab", Write("/cwd/out/metrics.json"), True),
        ("out/vocab", Write("/cwd/out/final/model.pt", "model"), True),
        ("out/tokenizer/vocab", Write("/cwd/out/model.pt", "model"), True),
        ("work/data/rows", Write("/cwd/work/out/model.pt", "model"), False),
    ],
)
def test_a_file_from_before_training_needs_a_result_beside_it(name: str, result: Write, is_uploaded: bool) -> None:
    early = Write(f"/cwd/{name}", in_training=False)
    selection = select(early, result)
    assert selection.prepared == ({name} if is_uploaded else set())
    assert selection.left_out == ({} if is_uploaded else {name: Reason.PREPARED})
    assert select(early, result, private=early.path).left_out == {name: Reason.PRIVATE}


def test_a_file_that_stays_open_during_training_is_an_output() -> None:
    selection = select(Write("/cwd/losses", in_training=False), changed="/cwd/losses")
    assert [*selection.outputs] == ["losses"] and not selection.prepared


@pytest.mark.parametrize("in_training", [True, False])
@pytest.mark.parametrize("kind", ["file", "log", "tensors", "model"])
def test_only_saved_tensors_may_be_private(kind, in_training: bool) -> None:
    records = Write("/cwd/out/file", kind, in_training), Write("/cwd/out/result")
    reason = select(*records, private="/cwd/out/file").left_out.get("out/file")
    assert reason == (None if kind in ("tensors", "model") else Reason.OWNER_ONLY if in_training else Reason.PRIVATE)


def test_a_private_file_is_stored_if_training_wrote_it_and_it_is_renamed_or_too_large_for_a_credential() -> None:
    file = Write("/cwd/file")
    assert select(file, private=file.path, version=LARGE, is_finished=False).outputs
    assert select(Write(file.path, "renamed"), private=file.path).outputs
    early = Write(file.path, in_training=False), Write("/cwd/model", "model")
    assert select(*early, private=file.path, version=LARGE).left_out == {"file": Reason.PRIVATE}


def test_a_private_file_with_a_temporary_name_counts_only_once_the_run_has_finished() -> None:
    file = Write("/cwd/tmp1234", is_unique=True)
    assert not select(file, private=file.path, version=LARGE, is_finished=False).outputs
    assert select(file, private=file.path, version=LARGE).outputs


def test_a_dataset_that_training_only_maps_into_memory_is_no_output() -> None:
    assert select(Write("/cwd/rows", in_training=False), Write("/cwd/rows")).left_out == {"rows": Reason.PREPARED}


def test_a_dataset_is_listed_by_its_directory() -> None:
    rows = (Write(f"/cwd/data/{number}", in_training=False) for number in range(30))
    left_out = select(*rows, Directory("/cwd/hub", "cache")).left_out
    assert left_out == {"data/": Reason.PREPARED, "hub": Reason.CACHE}


@pytest.mark.parametrize("kind", ["tensors", "model"])
def test_the_last_checkpoint_is_uploaded_whatever_else_the_script_saves(kind) -> None:
    records = *checkpoint(1), *checkpoint(2), Write("/cwd/other.pt", kind)
    assert [*select(*records, is_finished=False).outputs] == ["other.pt"]
    selection = select(*records)
    state = {"out/checkpoint-2/optimizer.pt"} if kind == "tensors" else set()
    assert {*selection.outputs} == {"other.pt", "out/checkpoint-2/model", *state}
    assert len(selection.outputs) + len(selection.left_out) == 5 and {*selection.left_out.values()} == {Reason.RESUME}


def test_checkpoints_with_only_weights_outlast_a_better_one() -> None:
    records = list[Record]()
    for step in (1, 2):
        path = f"/cwd/out/checkpoint-{step}"
        records += [Checkpoint(path, "only weights"), Write(f"{path}/model", "model"), Checkpoint(path, "best")]
    assert len(select(*records, is_finished=False).outputs) == 2 and not History.of(records).former_best


@pytest.mark.parametrize(("kind", "is_fatal"), [("tensors", True), ("model", False)])
def test_a_lost_last_checkpoint_matters_unless_the_script_has_saved_a_model(kind, is_fatal: bool) -> None:
    selection = select(Checkpoint("/cwd/last.ckpt", "lost last"), Write("/cwd/other.pt", kind))
    assert (selection.lost, selection.left_out) == (
        ({"last.ckpt"}, {}) if is_fatal else (set(), {"last.ckpt": Reason.LOST})
    )
