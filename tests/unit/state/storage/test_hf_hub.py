"""Downloads by Hugging Face Hub id, against a fake Hub on loopback."""

import hashlib
import json
import os
import subprocess
import sys
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from outlast.config import kept_toml
from outlast.trainer.config import Config, load_config

OLD, NEW = "a" * 40, "b" * 40
FILES = {
    "config.json": b"{}",
    "tokenizer.json": b"{ }",
    "README.md": b"about",
    "pytorch_model.bin": b"pickled",
    "consolidated.safetensors": b"the same again",
    "model.safetensors": b"weights",
    "onnx/model.onnx": b"other",
}


class FakeHub(ThreadingHTTPServer):
    """Serves `owner/tiny`, and records which files are downloaded."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), HubHandler)
        self.main = NEW
        self.errors: list[int] = []
        """The statuses of the next responses."""
        self.fetched: list[str] = []
        self.url = f"http://127.0.0.1:{self.server_port}"


class HubHandler(BaseHTTPRequestHandler):
    """Handles the requests that huggingface_hub makes."""

    server: FakeHub  # pyright: ignore[reportIncompatibleVariableOverride]

    def log_message(self, format: str, *args: object) -> None:
        """Suppress request logging."""

    def do_HEAD(self) -> None:
        self.answer()

    def do_GET(self) -> None:
        self.answer()

    def answer(self) -> None:
        path = self.path.partition("?")[0]
        if self.server.errors and path.startswith("/api/models/"):
            self.send(b"{}", {"Retry-After": "0"}, self.server.errors.pop(0))
        elif path in [
            f"/api/models/owner/tiny{end}" for end in ("", "/revision/main", f"/revision/{self.server.main}")
        ]:
            siblings = [{"rfilename": name} for name in FILES]
            self.send(json.dumps({"id": "owner/tiny", "sha": self.server.main, "siblings": siblings}).encode())
        elif path.startswith("/api/models/owner/tiny/tree/"):
            files = [{"type": "file", "path": n, "size": len(c), "oid": etag(c)} for n, c in FILES.items()]
            self.send(json.dumps(files).encode())
        elif path.startswith("/owner/tiny/resolve/"):
            commit, _, name = path.removeprefix("/owner/tiny/resolve/").partition("/")
            if self.command == "GET":
                self.server.fetched.append(name)
            commit = self.server.main if commit == "main" else commit
            self.send(FILES[name], {"X-Repo-Commit": commit, "ETag": f'"{etag(FILES[name])}"'})
        else:
            self.send(b"{}", {"X-Error-Code": "RepoNotFound"}, 404)

    def send(self, body: bytes, headers: dict[str, str] | None = None, code: int = 200) -> None:
        self.send_response(code)
        for key, value in {"Content-Length": str(len(body)), **(headers or {})}.items():
            self.send_header(key, value)
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body)


def etag(content: bytes) -> str:
    return hashlib.sha1(content).hexdigest()


@pytest.fixture
def hub() -> Iterator[FakeHub]:
    server = FakeHub()
    thread = threading.Thread(target=server.serve_forever)
    thread.start()
    yield server
    server.shutdown()
    thread.join()
    server.server_close()


def start(code: str, hub: FakeHub, folder: Path, **env: str) -> "subprocess.Popen[str]":
    """Start Python with its own cache. A subprocess is needed because the library reads its settings on import."""
    where = {"HF_ENDPOINT": hub.url, "HF_HOME": str(folder / "cache"), "HF_HUB_DISABLE_XET": "1", **env}
    command = [sys.executable, "-c", f"from outlast.trainer.hf_hub import *\n{code}"]
    return subprocess.Popen(command, cwd=folder, env=os.environ | where, stdout=-1, stderr=-1, text=True)


def run_code(code: str, hub: FakeHub, folder: Path, **env: str) -> str:
    """Run code in a subprocess and return its stdout, or else the last line of its stderr."""
    out, error = start(code, hub, folder, **env).communicate()
    return out.strip() or error.strip().splitlines()[-1]


@pytest.mark.full
def test_concurrent_processes_download_only_the_needed_files_once(hub: FakeHub, tmp_path: Path) -> None:
    both = [start("print(local_path('owner/tiny'))", hub, tmp_path) for _ in range(2)]
    folders = {process.communicate()[0].strip() for process in both}
    assert len(folders) == 1 and folders.pop().endswith(NEW)
    assert sorted(hub.fetched) == ["config.json", "model.safetensors", "tokenizer.json"]


@pytest.mark.full
def test_run_is_pinned_to_a_revision_and_resumes_offline(hub: FakeHub, tmp_path: Path) -> None:
    bind = "from outlast.config import *\nfrom dataclasses import replace\nm = Model(name='hf', path='owner/tiny')\n"
    bind += "print(with_downloads(replace(Config(), model=m)).model.path)"
    assert run_code(bind, hub, tmp_path) == f"owner/tiny@{NEW}"
    hub.main = OLD
    again = f"print(local_path('owner/tiny@{NEW}').name)"
    assert run_code(again, hub, tmp_path, HF_HUB_OFFLINE="1") == NEW


@pytest.mark.full
def test_missing_model_is_reported_in_one_line(hub: FakeHub, tmp_path: Path) -> None:
    line = run_code("local_path('owner/tinny')", hub, tmp_path)
    assert "owner/tinny: no such file or directory, and no such model" in line
    assert "HF_HUB_OFFLINE is set" in run_code("local_path('owner/tiny')", hub, tmp_path, HF_HUB_OFFLINE="1")


@pytest.mark.full
def test_an_outage_is_waited_out_or_gives_an_exit_code_that_is_retried(hub: FakeHub, tmp_path: Path) -> None:
    code = "try: print(local_path('owner/tiny').name)\nexcept ConfigError as e: print(e.exit_code, e)"
    hub.errors = [403, 403]
    assert run_code(code, hub, tmp_path).startswith("2 ") and hub.errors == [403]
    hub.errors = [503] * 100
    assert run_code(code, hub, tmp_path).startswith("1 owner/tiny: ") and 90 < len(hub.errors) < 98
    hub.errors = [429, 503, 502]
    assert run_code(code, hub, tmp_path) == NEW


@pytest.mark.full
def test_partial_download_by_transformers_works_offline(hub: FakeHub, tmp_path: Path) -> None:
    fetch = "from huggingface_hub import hf_hub_download as get\n"
    fetch += "for name in ('config.json', 'model.safetensors'): get('owner/tiny', name)\nprint('there')"
    assert run_code(fetch, hub, tmp_path) == "there"
    assert run_code("print(local_path('owner/tiny').name)", hub, tmp_path, HF_HUB_OFFLINE="1") == NEW


def test_local_directory_takes_precedence(hub: FakeHub, tmp_path: Path) -> None:
    (tmp_path / "owner/tiny").mkdir(parents=True)
    assert run_code("print(local_path('owner/tiny'))", hub, tmp_path) == "owner/tiny"
    assert not hub.fetched


def test_stored_config_keeps_the_hub_id(tmp_path: Path) -> None:
    config = load_config(None, ["--model.name=hf", f"--model.path=owner/tiny@{OLD}"], Config, check=False)
    (tmp_path / "config.toml").write_text(kept_toml(config))
    assert load_config(tmp_path / "config.toml", check=False).model.path == f"owner/tiny@{OLD}"
