"""Runs functions, scripts and commands on simulated GPUs. The `gpu` fixture is a `Runner`. Imports no torch."""

import inspect
import json
import os
import pickle
import select
import subprocess
import sys
import tempfile
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from paths import ROOT, SUPPORT

from simgpu.monitor import Hazard, Monitor

TIMEOUT_S = 240.0
"""The default time limit for a process. It is long because the machine may be busy."""
_IMPORT_TIMEOUT_S = 240.0


@dataclass(frozen=True)
class Result:
    """How a process ended.

    Attributes:
        code: The exit code, which is negative for a signal.
        output: Its stdout and stderr.
        backward_kernels: The kernels of backward passes on a GPU, in it and its descendants. Zero means that no model
            was trained there.
        error: The type and message of the exception that the function raised, or "".
        returned: The function's result as JSON, or "" if it didn't return.
    """

    code: int
    output: str
    backward_kernels: int
    error: str = ""
    returned: str = ""

    @property
    def value(self) -> Any:
        """The function's result. Reading it fails the test, with the output, if the function didn't return."""
        assert self.returned, f"{self.error or f'exit code {self.code}'}\n{self.output[-6000:]}"
        return json.loads(self.returned)


class Server:
    """The connection to a process that has imported torch with the simulator, and forks a child for each job."""

    def __init__(self, env: Mapping[str, str]) -> None:
        command = [sys.executable, "-m", "simgpu.server", str(os.getpid())]
        pipe = subprocess.PIPE
        self._process = subprocess.Popen(command, stdin=pipe, stdout=pipe, cwd=SUPPORT, env=env, text=True)

    def run(self, job: Mapping[str, Any]) -> int | None:
        """Run a job with the arguments of `server.run_job`, and return its result."""
        assert self._process.stdin and self._process.stdout
        print(json.dumps(job), file=self._process.stdin, flush=True)
        try:
            ready, _, _ = select.select([self._process.stdout], [], [], job["timeout_s"] + _IMPORT_TIMEOUT_S)
            reply = self._process.stdout.readline() if ready else ""
            assert reply, "the fork server for simulated GPUs has failed; see its stderr"
        except BaseException:
            self.close()  # or the next job would get this one's reply
            raise
        return json.loads(reply)

    def is_running(self) -> bool:
        """Return whether the server can take a job."""
        return self._process.poll() is None

    def close(self) -> None:
        """Stop the server and its job."""
        with self._process:
            self._process.kill()


class Runner:
    """Runs one process at a time on simulated GPUs. Each is a fork, so it starts at once and leaves no state behind.

    All methods that run a process take these options:

    - `cwd`: The working directory. Required.
    - `gpus`: The number of GPUs, by default 1.
    - `env`: Additional environment variables.
    - `preload`: Modules that the server imports first, so that later processes needn't.
    - `timeout_s`: The time after which the process is killed and the test fails.
    """

    def __init__(self, monitor: Monitor) -> None:
        self._monitor = monitor
        self._servers = dict[bool, Server]()
        """The servers, by whether they import test modules. A launched script would seem to import what those do."""

    def call(self, function: Callable[..., Any], *args: Any, **options: Any) -> Result:
        """Call a module-level function, whose arguments can be pickled and whose result can be stored as JSON.

        The server imports the function's module once, so that module must not use a GPU when it is imported.
        """
        module = [function.__module__, inspect.getfile(inspect.unwrap(function))]
        with tempfile.TemporaryDirectory() as directory:
            request, reply = Path(directory, "request"), Path(directory, "reply")
            request.write_bytes(pickle.dumps((function.__module__, function.__name__, args)))
            result = self._run(["-P", "-m", "simgpu.call", request, reply], module, **options)
            outcome = json.loads(reply.read_text()) if reply.exists() else {}
        return Result(result.code, result.output, result.backward_kernels, **outcome)

    def python(self, *words: str | Path, **options: Any) -> Result:
        """Run `python WORDS…`, which name a script or a module."""
        return self._run(words, None, **options)

    def outlast(self, *args: str | Path, **options: Any) -> Result:
        """Run `outlast ARGS…`."""
        return self.python("-P", "-m", "outlast.cli", *args, **options)

    def environment(self, gpus: int = 1) -> dict[str, str]:
        """Return the variables that give simulated GPUs to a new interpreter, which a fork of pytest is not."""
        return self._monitor.environment(gpus)

    def take_hazards(self) -> list[Hazard]:
        """Return the hazards that this test has caused so far. They then don't fail it."""
        return self._monitor.take_hazards()

    def close(self) -> None:
        """Stop the servers."""
        for server in self._servers.values():
            server.close()

    def _run(
        self,
        words: Sequence[str | Path],
        module: list[str] | None,
        *,
        cwd: Path,
        gpus: int = 1,
        env: Mapping[str, str] | None = None,
        preload: Sequence[str] = (),
        timeout_s: float = TIMEOUT_S,
    ) -> Result:
        server = self._servers.get(bool(module))
        if not (server and server.is_running()):
            server = self._servers[bool(module)] = Server(os.environ | self.environment())
        variables = os.environ | self.environment(gpus) | dict(env or {})
        variables["PYTHONPATH"] += os.pathsep.join(map(str, ["", ROOT]))  # the program may import what a test can
        cwd.mkdir(parents=True, exist_ok=True)
        kernels_before = self._monitor.backward_kernels()
        with tempfile.NamedTemporaryFile() as out:
            job = {"words": [*map(str, words)], "out": out.name, "cwd": str(cwd.absolute()), "env": variables}
            code = server.run(job | {"preload": [*preload], "module": module, "timeout_s": timeout_s})
            output = out.read().decode(errors="replace")
        assert code is not None, f"no exit within {timeout_s:g} s:\n{output[-6000:]}"
        return Result(code, output, self._monitor.backward_kernels() - kernels_before)
