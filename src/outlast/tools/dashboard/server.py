"""The dashboard's read-only HTTP server.

On loopback it accepts only loopback host names, which prevents DNS rebinding attacks from other web pages. On any other
address it requires a token. To prevent script injection, strings from a run are only ever inserted as text, and the
content security policy allows only the dashboard's script files.
"""

import hmac
import importlib.util
import ipaddress
import json
import re
import socket
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from functools import cache
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from werkzeug.serving import BaseWSGIServer, WSGIRequestHandler, make_server
from werkzeug.utils import redirect, send_file
from werkzeug.wrappers import Request, Response

from outlast.tools.dashboard.chart_data import RunView, StepRange
from outlast.tools.dashboard.run_model import RunFollower

STATIC = Path(__file__).parent / "static"
COOKIE = "outlast"
END_REQUEST_S = 60.0
"""For how long a request for `/end` is held, before the page has to repeat it."""
HEADERS = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data: blob:; connect-src 'self'; "
        "base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    ),
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cross-Origin-Resource-Policy": "same-origin",
}


def chart_library() -> Path:
    """Return the path of the JavaScript bundle in the plotly package, without the slow import of plotly."""
    found = importlib.util.find_spec("plotly")
    assert found and found.origin
    return Path(found.origin).parent / "package_data" / "plotly.min.js"


@cache
def _page() -> bytes:
    """Return the page's HTML.

    Plotly adds an inline style for maps, which the content security policy blocks, unless an element has that style's
    id. The id is a hash that depends on Plotly's version.
    """
    ids = re.findall(rb'getElementById\("([0-9a-f]{64})"\)', chart_library().read_bytes())
    elements = b"".join(b'<template id="%b"></template>\n' % each for each in ids)
    return (STATIC / "page.html").read_bytes().replace(b"</head>", elements + b"</head>")


class DashboardApp:
    """The WSGI application for a run's dashboard, which can also overlay runs in sibling directories.

    Args:
        run_dir: The run directory.
        token: The required access token. If empty, only requests for loopback host names are accepted.
        store: The checkpoint store whose events are copied into `run_dir`, if that is only a cache.
    """

    def __init__(self, run_dir: Path, token: str = "", store: str = "") -> None:
        self.run_dir = run_dir
        self._token = token
        self.run = RunFollower(run_dir, store)
        self._views = {run_dir.name: RunView(self.run)}
        self._training_views: dict[int, RunView] = {}
        self._lock = threading.Lock()
        self._is_ending = threading.Event()
        self._waiting_pages = set[Response]()
        """The responses to `/end` that haven't been sent."""
        self._files = {"/plotly.js": chart_library()}
        self._files |= {f"/{file.name}": file for file in STATIC.iterdir() if file.suffix != ".html"}

    def __call__(self, environ: Any, start_response: Any) -> Iterable[bytes]:
        request = Request(environ)
        response = self._authorize(request) or self._dispatch(request)
        response.headers.extend(HEADERS)
        return response(environ, start_response)

    def end(self, timeout_s: float) -> None:
        """Send the run's last state to each open page, before the server exits."""
        deadline = time.monotonic() + timeout_s
        if self._waiting_pages:
            self.run.catch_up(timeout_s / 2)
        self._is_ending.set()
        while self._waiting_pages and time.monotonic() < deadline:
            time.sleep(0.01)

    def _authorize(self, request: Request) -> Response | None:
        """Return an error or redirect response, or None if the request is authorized."""
        if request.method not in ("GET", "HEAD"):
            return Response("the dashboard is read-only\n", 405)
        if not self._token:
            if is_loopback_host(request.headers.get("Host", "")):
                return None
            return Response("the dashboard only accepts requests for localhost or 127.0.0.1; open it there\n", 403)
        token = request.args.get("token", "")
        if token and hmac.compare_digest(token.encode(), self._token.encode()):
            response = redirect(request.path)  # removes the token from the address bar
            response.set_cookie(COOKIE, token, httponly=True, samesite="Strict")
            return response
        if hmac.compare_digest(request.cookies.get(COOKIE, "").encode(), self._token.encode()):
            return None
        return Response("the dashboard requires a token: open the full URL that outlast printed\n", 403)

    def _dispatch(self, request: Request) -> Response:
        if request.path == "/":
            return Response(_page(), mimetype="text/html")
        if file := self._files.get(request.path):
            return send_file(file, request.environ, max_age=3600 if request.path == "/plotly.js" else 0)
        handler: Callable[[Request], Any] | None = {
            "/runs": lambda _: self.sibling_runs(),
            "/view": self._view,
            "/end": self._last_view,
            "/steps": self._steps,
            "/prompts": self._prompts,
        }.get(request.path)
        if handler is None:
            return Response("not found\n", 404)
        response = Response(mimetype="application/json", headers={"Cache-Control": "no-store"})
        if request.path == "/end":
            self._waiting_pages.add(response)
            response.call_on_close(lambda: self._waiting_pages.discard(response))
        try:
            response.data = json.dumps(handler(request), allow_nan=False, separators=(",", ":"))
        except (KeyError, ValueError) as e:
            self._waiting_pages.discard(response)
            return Response(f"{e}\n", 404)
        return response

    def sibling_runs(self) -> list[str]:
        """Return the names of the other runs in the same parent directory, newest first."""
        siblings = [d for d in self.run_dir.parent.iterdir() if d != self.run_dir and (d / "events").is_dir()]
        return [d.name for d in sorted(siblings, key=lambda d: -(d / "events").stat().st_mtime)]

    def _view(self, request: Request) -> Mapping[str, Any]:
        step_range = StepRange(request.args.get("first", 0, int), request.args.get("last", 0, int))
        view = self._view_of(request)
        is_last = self._is_ending.is_set()
        is_current = request.args.get("version", -1, int) == view.run.version
        return (view.status_update() if is_current else view.full_update(step_range)) | {"is_last": is_last}

    def _last_view(self, request: Request) -> Mapping[str, Any] | None:
        """Wait for the server's end. A page can't poll for that, because browsers slow down a hidden tab's timers."""
        return self._view(request) if self._is_ending.wait(END_REQUEST_S) else None

    def _steps(self, request: Request) -> tuple[int, int]:
        return self._view_of(request).steps_between(float(request.args["since"]), float(request.args["until"]))

    def _prompts(self, request: Request) -> Mapping[str, str]:
        run = self._view_of(request).run
        with run.lock:
            return run.state.prompts[request.args.get("step", 0, int)]

    def _view_of(self, request: Request) -> RunView:
        name = request.args.get("run", self.run_dir.name)
        with self._lock:
            if name == self.run_dir.name and (number := request.args.get("training", 0, int)):
                return self._view_of_training(number)
            if name not in self._views:
                if name not in self.sibling_runs():
                    raise KeyError(f"no run named {name} in this run's parent directory")
                self._views[name] = RunView(RunFollower(self.run_dir.parent / name))
            return self._views[name]

    def _view_of_training(self, number: int) -> RunView:
        if not 1 <= number <= self.run.state.num_trainings:
            raise KeyError(f"the program hasn't begun a training {number}")
        if number not in self._training_views:
            self._training_views[number] = RunView(RunFollower(self.run_dir, self.run.state.store, number))
        return self._training_views[number]


def is_loopback_host(host: str) -> bool:
    """Return whether a Host header names the loopback interface, without a DNS lookup."""
    try:
        name = urlsplit(f"//{host}").hostname or ""
        return name == "localhost" or name.endswith(".localhost") or ipaddress.ip_address(name).is_loopback
    except ValueError:
        return False


class _QuietHandler(WSGIRequestHandler):
    """A request handler that doesn't log requests."""

    def log(self, type: str, message: str, *args: Any) -> None:
        """Discard the web server's log message."""


def serve(app: DashboardApp, listener: socket.socket) -> BaseWSGIServer:
    """Create the dashboard's HTTP server on a listening socket, without starting it."""
    host, port = listener.getsockname()[:2]
    return make_server(host, port, app, threaded=True, request_handler=_QuietHandler, fd=listener.fileno())
