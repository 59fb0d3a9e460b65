"""A dataset whose reads change its later samples is named, and one that only caches them isn't."""

import textwrap
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
from tracked_scripts import train, train_until

from outlast.programs.data import read_check

SETUP = """now = types.SimpleNamespace(epoch=0)
vars(dataset).update(epoch=0, reads=0, cache={{}}, shard=None)
def read(self, index):
{}
Rows.__getitem__ = read
loader = DataLoader(dataset, 2, {})"""
FOLLOWS_EPOCH = """row = self.x[(index + self.epoch) % 8]
self.epoch = int(now.epoch)
return row"""
HARMLESS = {
    "a cache": "return self.cache.setdefault(index, self.x[index]) + torch.rand(3)",
    "an open shard": "if self.shard != index // 3:\n"
    "    self.shard, self.rows = index // 3, self.x.split(3)[index // 3]\n"
    "return self.rows[index % 3]",
    "a counter": "self.reads += 1\nreturn self.x[index]",
    "a change before the sample is chosen": "self.epoch = int(now.epoch)\nreturn self.x[(index + self.epoch) % 8]",
}


def script(getitem: str, num_workers: int = 0) -> dict[str, str]:
    # Only a fork can see the method that the script assigns.
    options = f"num_workers={num_workers}, multiprocessing_context='fork'" if num_workers else ""
    return {"setup": SETUP.format(textwrap.indent(getitem, "    "), options), "head": "now.epoch = epoch // 2"}


@pytest.mark.parametrize("name", HARMLESS)
def test_changes_that_leave_the_samples_alone_get_no_warning(tmp_path: Path, capsys, name: str) -> None:
    train(tmp_path, script(HARMLESS[name]))
    assert "warning" not in capsys.readouterr().out


def test_a_change_in_a_later_epoch_is_rejected_by_name(tmp_path: Path, capsys) -> None:
    with pytest.raises(SystemExit, match="2"):
        train(tmp_path, script(FOLLOWS_EPOCH))
    assert "reading changes dataset.epoch:" in capsys.readouterr().err


def test_a_stored_run_continues_with_a_warning(tmp_path: Path, capsys) -> None:
    train_until(tmp_path, script(FOLLOWS_EPOCH), 2)
    train(tmp_path, script(FOLLOWS_EPOCH))
    assert capsys.readouterr().out.count("reading changes dataset.epoch:") == 1


def test_a_read_that_edits_its_own_sample_gets_a_warning(tmp_path: Path, capsys) -> None:
    train(tmp_path, script("return self.x[index].mul_(0.5 if index > 3 else 1)"))
    assert "reading changes dataset.x:" in capsys.readouterr().out


def test_a_cache_is_not_blamed_for_a_collator_that_counts(tmp_path: Path, capsys) -> None:
    lines = script(HARMLESS["a cache"])
    lines["setup"] += """
def collate(self, rows):
    self.total += 0.1
    return torch.stack(rows) + self.total
Meter.__call__, loader.collate_fn = collate, Meter()"""
    train(tmp_path, lines, check=False)
    assert "reading changes" not in capsys.readouterr().out


def test_a_worker_keeps_one_snapshot_until_a_read_changes_something(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(read_check, "get_worker_info", object)
    monkeypatch.setattr(read_check, "watch_objects", snapshot := mock.Mock(wraps=read_check.watch_objects))
    check, dataset = read_check.ReadCheck(), SimpleNamespace(position=0)

    def advance() -> int:
        dataset.position += 1
        return dataset.position

    for _ in range(read_check.NUM_FIRST_READS + 5):
        assert check.read(lambda: 0, {"dataset": dataset}, epoch=0) == (0, None)
    assert snapshot.call_count == read_check.NUM_FIRST_READS + 1
    assert check.read(advance, {"dataset": dataset}, epoch=0) == (1, (["dataset.position"], True))
