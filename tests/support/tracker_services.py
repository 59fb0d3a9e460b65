"""TensorBoard's own reader, and a stand-in for the Weights & Biases service that the real client can use."""

import gzip
import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from runs import eventually
from tensorboard.context import RequestContext
from tensorboard.util.grpc_util import ChannelCredsType


def shown_steps(directory: Path) -> dict[str, dict[str, list[int]]]:
    """Return the steps that `tensorboard --logdir DIRECTORY` shows, by run and tag."""
    # Not at the top, because the oldest TensorBoard imports pkg_resources here, which setuptools no longer has.
    from tensorboard.data.server_ingester import SubprocessServerDataIngester, get_server_binary

    reader: Any = SubprocessServerDataIngester(
        get_server_binary(), str(directory), reload_interval=0, channel_creds_type=ChannelCredsType.LOCAL
    )
    reader.start()
    query = {"experiment_id": "", "plugin_name": "scalars", "downsample": 1000}
    with reader._stdin_handle:  # the server exits when that is closed
        runs = eventually(lambda: reader.data_provider.read_scalars(RequestContext(), **query), "a curve", 30.0)
    return {run: {tag: [p.step for p in points] for tag, points in tags.items()} for run, tags in runs.items()}


class WandbService(ThreadingHTTPServer):
    """Stores the history of one run, and lets clients resume it.

    Attributes:
        is_down: Whether every request fails. A client sets it with `GET /begin-outage` and `GET /end-outage`.
        run_ids: The ids of the runs that clients have opened.
        lines: The history, by the position at which a client has written each line.
        has_history: Set once there is a line. A client waits for that with `GET /await-history`.
        summary: The last summary.
        config: The last config.
        exit_codes: One for each time that a client has marked the run as finished.
    """

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.is_down, self.run_ids, self.exit_codes = False, set[str](), list[int]()
        self.lines, self.summary, self.config = dict[int, str](), "{}", "{}"
        self.has_history = threading.Event()

    def env(self, directory: Path) -> dict[str, str]:
        """Return the variables with which a client contacts only this service, retries soon, and sends often."""
        values = {"BASE_URL": f"http://127.0.0.1:{self.server_port}", "API_KEY": "x" * 40, "MODE": "online"}
        values |= {f"{kind}_DIR": str(directory / "wandb-home") for kind in ("CACHE", "CONFIG", "DATA")}
        values |= {f"X_DISABLE_{probe}": "true" for probe in ("STATS", "META", "MACHINE_INFO")}
        values |= {"ERROR_REPORTING": "false", "X_FILE_STREAM_TRANSMIT_INTERVAL": "0.1", "X_SAVE_REQUIREMENTS": "false"}
        for client in ("GRAPHQL", "FILE_STREAM"):
            values |= {f"X_{client}_RETRY_WAIT_{bound}_SECONDS": "1" for bound in ("MIN", "MAX")}
        return {f"WANDB_{name}": value for name, value in values.items()}

    def history(self, key: str) -> list[Any]:
        """Return a metric's values."""
        rows = (json.loads(line) for _, line in sorted(self.lines.items()))
        return [row[key] for row in rows if key in row]

    def receive_stream(self, request: dict[str, Any]) -> dict[str, Any]:
        """Handle a request that sends a run's data."""
        files = request.get("files") or {}
        if chunk := files.get("wandb-history.jsonl"):
            self.lines.update(enumerate(chunk["content"], chunk["offset"]))
            self.has_history.set()
        if chunk := files.get("wandb-summary.json"):
            self.summary = chunk["content"][-1]
        if request.get("complete"):
            self.exit_codes.append(request.get("exitcode", 0))
        return {}

    def answer_query(self, request: dict[str, Any]) -> dict[str, Any]:
        """Handle a GraphQL request."""
        query, variables = request.get("query", ""), request.get("variables") or {}
        project = {"name": "tests", "entity": {"name": "tester"}}
        run = {"id": "1", "name": variables.get("name"), "displayName": "named-by-service", "project": project}
        if "upsertBucket" in query:
            self.run_ids.update(filter(None, [run["name"]]))
            self.config = variables.get("config") or self.config
            return {"data": {"upsertBucket": {"bucket": run}}}
        if "historyLineCount" in query:
            run |= {"historyLineCount": len(self.lines), "logLineCount": 0, "eventsLineCount": 0, "eventsTail": "[]"}
            run |= {"historyTail": json.dumps([*self.lines.values()][-1:]), "summaryMetrics": self.summary}
            run |= {"config": self.config, "wandbConfig": '{"t": {}}'}
            return {"data": {"model": project | {"bucket": run if run["name"] in self.run_ids else None}}}
        if "createRunFiles" in query:
            return {"data": {"createRunFiles": {"files": []}}}
        return {"data": {"viewer": {"id": "1", "entity": "tester", "flags": "{}"}, "serverInfo": {"features": []}}}


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        service: Any = self.server
        service.is_down = {"/begin-outage": True, "/end-outage": False}.get(self.path, service.is_down)
        if self.path == "/await-history":
            service.has_history.wait(timeout=60)
        self.send_response(204)
        self.end_headers()

    def do_POST(self) -> None:
        service: Any = self.server
        body = self.rfile.read(int(self.headers["Content-Length"] or 0))
        handlers = {"graphql": service.answer_query, "file_stream": service.receive_stream}
        if service.is_down or not (handle := handlers.get(self.path.rpartition("/")[2])):
            self.send_error(503 if service.is_down else 404)
            return
        answer = handle(json.loads(gzip.decompress(body) if self.headers["Content-Encoding"] == "gzip" else body))
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(answer).encode())

    def log_message(self, format: str, *args: Any) -> None:
        pass


@contextmanager
def wandb_service() -> Iterator[WandbService]:
    """Context manager that runs a `WandbService`."""
    with WandbService() as service:
        threading.Thread(target=service.serve_forever, daemon=True).start()
        try:
            yield service
        finally:
            service.shutdown()
