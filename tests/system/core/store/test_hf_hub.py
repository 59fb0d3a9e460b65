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


def test_local_directory_takes_precedence(hub: FakeHub, tmp_path: Path) -> None:
    (tmp_path / "owner/tiny").mkdir(parents=True)
    assert run_code("print(local_path('owner/tiny'))", hub, tmp_path) == "owner/tiny"
    assert not hub.fetched


def test_stored_config_keeps_the_hub_id(tmp_path: Path) -> None:
    config = load_config(None, ["--model.name=hf", f"--model.path=owner/tiny@{OLD}"], Config, check=False)
    (tmp_path / "config.toml").write_text(kept_toml(config))
    assert load_config(tmp_path / "config.toml", check=False).model.path == f"owner/tiny@{OLD}"
