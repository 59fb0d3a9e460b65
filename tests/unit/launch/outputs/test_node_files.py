"""What a launcher answers about the files of a disk that isn't rank 0's, while the script changes them."""

import json
import socket
from pathlib import Path
from typing import Any

import pytest

from outlast.launch.outputs.records import Role, Write
from outlast.launch.outputs.restarts.capture import ManifestBuilder
from outlast.launch.outputs.restarts.manifest import Manifest, parse_entries
from outlast.launch.outputs.restarts.node_files import NodeFileServer
from tests.unit.launch.outputs.test_restart_files import new_journal


def server_with_results(directory: Path, *names: str) -> NodeFileServer:
    journal = new_journal(directory)
    for name in names:
        (directory / name).write_text(name)
        journal.note(Write(str(directory / name), is_owned=True), Role(str(directory / name), "result"))
    return NodeFileServer(journal)


def ask(server: NodeFileServer, **arguments: Any) -> bytes:
    """Return an answer without its length, which must be there."""
    ours, theirs = socket.socketpair()
    server.serve(theirs, arguments)
    with ours, ours.makefile("rb") as reader:
        length = reader.read(8)
        data = reader.read()
    assert length == len(data).to_bytes(8)
    return data


def test_a_file_that_disappears_during_a_listing_is_left_out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    server = server_with_results(tmp_path, "stays", "goes")
    build = ManifestBuilder.build

    def build_and_delete(self: ManifestBuilder) -> Manifest:
        manifest = build(self)
        (tmp_path / "goes").unlink()
        return manifest

    monkeypatch.setattr(ManifestBuilder, "build", build_and_delete)
    assert [*json.loads(ask(server, is_last=False))] == ["stays"]


def test_a_file_that_disappears_after_a_listing_has_an_empty_answer(tmp_path: Path) -> None:
    server = server_with_results(tmp_path, "stays", "goes")
    entries = parse_entries(json.loads(ask(server, is_last=False)))
    (tmp_path / "goes").unlink()
    answers = {name: ask(server, hash=entry.hash, num_bytes=entry.num_bytes) for name, entry in entries.items()}
    assert answers == {"stays": b"stays", "goes": b""}
