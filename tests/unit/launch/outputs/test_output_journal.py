"""A host's journal loses no record, stays small, and can be continued from an earlier release's."""

import json
import os
import random
import shutil
from pathlib import Path

import pytest

from outlast.launch.outputs.history import History, compact
from outlast.launch.outputs.index import OutputIndex
from outlast.launch.outputs.journal import Journal
from outlast.launch.outputs.precedence import is_behind_store
from outlast.launch.outputs.records import FileVersion, LogTransfer, OutputVersion, Step, Transfer, Write
from outlast.utils.messages.log import logger
from tests.unit.launch.outputs.test_outputs import Host


@pytest.mark.parametrize("has_memfd", [True, False])
def test_records_wait_in_memory_while_the_disk_rejects_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_memfd: bool
) -> None:
    if not has_memfd:
        monkeypatch.delattr(os, "memfd_create", raising=False)
    journal = Journal.create("store", str(tmp_path), "/cwd")
    journal.note(Write("/a"), LogTransfer("log", 1, ""))
    assert journal.read().written == {"/a"}
    shutil.rmtree(journal.file.parent)
    journal.file.parent.touch()
    journal.note(Write("/b"), LogTransfer("log", 2, ""))
    with pytest.raises(NotADirectoryError):
        journal.rewrite([])
    journal.file.parent.unlink()
    journal.note(LogTransfer("log", 3, ""))
    history = journal.read()
    assert history.written == {"/a", "/b"} and history.sent_log_bytes("log") == 3
    journal.rewrite([])
    next_launch = Journal("store", str(tmp_path), "/cwd")
    assert not journal.has_overflowed and journal.read() == next_launch.read() == history


def test_a_launcher_without_a_file_in_memory_warns(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    warnings = list[str]()
    monkeypatch.delattr(os, "memfd_create", raising=False)
    monkeypatch.setattr("outlast.launch.outputs.journal.SHARED_MEMORY", str(tmp_path / "absent"))
    monkeypatch.setattr(logger, "warning", warnings.append)
    assert not Journal.create("store", str(tmp_path), "/cwd").overflow and "is full" in warnings[0]


def test_a_line_that_was_cut_off_costs_no_other_record(tmp_path: Path) -> None:
    journal = Journal("store", str(tmp_path), "/cwd")
    journal.note(Write("/a"))
    with journal.file.open("a") as file:
        file.write('{"is":"Wri')
    assert journal.read().written == {"/a"}
    journal.note(Write("/b"))
    assert journal.read().written == {"/a", "/b"}


def test_the_length_of_a_run_doesnt_show_in_its_compacted_journal() -> None:
    records = [Write("/best.pt")]
    for step in range(1000):
        records += [Step(step, step), Transfer("best.pt", FileVersion(1, step), uploaded=OutputVersion(step))]
    assert compact(records, [500]) == [records[0], Step(499, 499), *records[-2:]]


@pytest.mark.parametrize("seed", range(20))
def test_compaction_changes_no_files_step_or_precedence(seed: int) -> None:
    draw = random.Random(seed)
    steps, step = list[Step](), 0
    for time_ns in range(0, 400, 10):
        step = max(0, step + draw.choice([0, 1, 2, 3, 3, -4]))
        steps.append(Step(time_ns, step, has_led=draw.random() < 0.8))
    ctimes_ns = draw.sample(range(420), 3)
    full, compacted = History.of(steps), History.of(compact(steps, ctimes_ns))
    assert len(compacted.steps) < len(full.steps)
    for ctime_ns in ctimes_ns:
        assert full.step_before(ctime_ns) == compacted.step_before(ctime_ns)
        for stored_step in range(60):
            index = OutputIndex(uploads={"a": [OutputVersion(1.0, stored_step)]})
            assert is_behind_store("a", ctime_ns, index, full) == is_behind_store("a", ctime_ns, index, compacted)


def test_a_journal_of_release_0_5_is_continued(tmp_path: Path) -> None:
    host = Host(tmp_path / "a", tmp_path / "store")
    paths = {name: host.write(name, name) for name in ("sent", "unsent", "out/1/model", "out/2/model", "a.log")}
    host.remote.write("sent", b"SENT")
    version = [4, paths["sent"].stat().st_mtime_ns]
    lines = [
        ["launch", 1, True],
        ["start", 2, 1],
        ["setting", "upload_trainer_checkpoints", "best"],
        ["leads", "g0.0", False],
        ["skipped", 3, True],
        ["step", 3, [4, []]],
        ["log", str(paths.pop("a.log")), True],
        *(["weights", str(path), True] for path in paths.values()),
        *(["resumable", f"{host.cwd}/out/{step}", step] for step in (1, 2)),
        ["best", f"{host.cwd}/out/2", 1],
        ["stored", "sent", [5.0, 4, [], *version]],
        ["sent", "sent", version],
        ["idle", 6, 7],
    ]
    host.journal.file.write_text("".join(json.dumps(line) + "\n" for line in lines) + '["file", "/cut')
    journal = host.journal = Journal.create(host.journal.store, host.journal.run_dir, host.journal.cwd)
    journal.note_launch()
    history = journal.read()
    assert history.leads and history.steps == [Step(3, 4, [], has_led=False)]
    journal.rewrite([])
    assert journal.read() == history
    assert host.copy() == {"sent": "SENT", "unsent": "unsent", "out/2/model": "out/2/model", "a.log": "a.log"}
    assert [path.name for path in tmp_path.glob("store/output-index/*")] == [f"{journal.file.stem}-1.json"]
