"""The copies of a run's outputs, driven through journals as the ranks and the launcher write them."""

from concurrent.futures import CancelledError
from pathlib import Path
from typing import Any

import pytest
from remote_stores import address, bucket, make_store_sync, server, store_config, upload_all, write_checkpoint  # noqa: F401

from outlast.cli import main
from outlast.config.context.launch_context import launch_context
from outlast.config.context.rank_plan import RankPlan
from outlast.core.store.checkpoint_store import CheckpointStore
from outlast.core.store.client.remote_fs import RemoteFS
from outlast.launch.outputs.restore import restore_logs
from outlast.launch.store.outputs import OutputCopier
from tests.unit.launch.outputs.test_outputs import Host


def test_a_log_continues_on_a_new_host_without_a_second_header(tmp_path: Path, address: str) -> None:  # noqa: F811
    first, second = Host(tmp_path / "a", address), Host(tmp_path / "b", address)
    first.write("out/loss.csv", "step\n1\n2\n", "log")
    first.write("out/model", "old")
    first.copy()
    second.write("out/loss.csv", "step\n", "log")
    restore_logs(second.journal)
    assert not second.left_out()
    assert second.write("out/loss.csv", "3\n", "log").read_text() == "step\n1\n2\n3\n"
    assert not (second.cwd / "out/model").exists()
    assert second.copy() == {"out/loss.csv": "step\n1\n2\n3\n", "out/model": "old"}


def test_the_size_of_one_file_is_read_without_a_listing(address: str) -> None:  # noqa: F811
    (remote := RemoteFS(address)).write("out/model", b"abc")
    assert [remote.size(name) for name in ("out/model", "out/mod", "out", "out/model/a")] == [3, None, None, None]


def test_a_cancelled_upload_ends(tmp_path: Path, address: str) -> None:  # noqa: F811
    (tmp_path / "model").write_bytes(bytes(9 << 20))
    with pytest.raises(CancelledError):
        RemoteFS(address, is_cancelled=lambda: True).put(tmp_path / "model", "model")


def test_download_says_whether_the_run_has_finished(tmp_path: Path, address: str, capsys: Any) -> None:  # noqa: F811
    assert main(["download", address, str(tmp_path / "none")]) == 2
    host = Host(tmp_path / "a", address)
    host.write("out/train.log", "1\n", "log")
    host.copy()
    assert main(["download", address, str(tmp_path / "early")]) == 1
    assert "hasn't finished" in capsys.readouterr().err
    assert OutputCopier(host.journal, print).finish(True, True, lambda: False)[0]
    assert main(["download", address, str(tmp_path / "early")]) == 2
    assert main(["download", address, str(result := tmp_path / "result")]) == 0
    assert [str(path.relative_to(result)) for path in result.rglob("*")] == ["out", "out/train.log"]
    write_checkpoint(host.cwd / "run", 5)  # the run is extended
    CheckpointStore(address).send(host.cwd / "run/checkpoints/step-00000005", 5)
    assert main(["download", address, str(tmp_path / "extended")]) == 1
    assert main(["download", address, str(tmp_path / "other"), "--step=4"]) == 2
    assert "available steps: 5" in capsys.readouterr().err


def test_a_checkpoint_follows_the_logs_that_led_to_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    host, logs = Host(tmp_path / "a", tmp_path / "store"), []
    monkeypatch.setattr(launch_context, "plan", RankPlan(outputs=host.journal))
    OutputCopier(host.journal, print)
    host.write("train.log", "step 5\n", "log")
    write_checkpoint(host.cwd / "run", 5)
    sync = make_store_sync(store_config(host.cwd / "run", host.journal.store))
    send = sync.store.send
    monkeypatch.setattr(sync.store, "send", lambda *args: logs.append(host.remote.read("train.log")) or send(*args))
    upload_all(sync)
    assert logs == [b"step 5\n"]
