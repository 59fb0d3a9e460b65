"""The launcher's side of the fork server: starts it, requests ranks, and receives their exits."""

import json
import os
import socket
import subprocess
from collections.abc import Mapping, Sequence
from typing import Any

from outlast.config.context.launch_context import launch_context
from outlast.config.context.rank_plan import RankPlan
from outlast.launch.helpers import ipc
from outlast.launch.replicas.start_requests import PRELOAD_VARIABLES, Variables
from outlast.utils.processes.helper_process import start_helper

RANK_MAIN = "outlast.launch.rank.main:main"
"""The entry point of the ranks."""
PRELOAD = (
    "outlast.launch.rank.main",
    "outlast.core.replication.coordinator",
    # torch imports this at the first step, with sympy and 900 modules in total: 1.1 s per restart.
    "torch._dynamo",
    "torch.utils.tensorboard",
    # Imported lazily by the first optimizer step in torch 2.13 (later versions lack the module), and by the first gRPC
    # and socket connections.
    "torch.profiler._cupti_monitor",
    "grpc._channel",
    "grpc._simple_stubs",
    "encodings.idna",
    "numpy.ctypeslib",  # imported lazily when training starts
)
"""Modules that the fork server preloads for every rank. outlast's are required; the others only speed up restarts."""


class ForkServerClient:
    """The launcher's handle on the fork server, the process that preloads modules and forks the ranks.

    The server can be started again after it has exited.

    Args:
        preload: Modules to import before the first fork.
        entry: The ranks' entry point as `module:function`, which takes the plan as JSON and returns the exit code.
        env: Environment variables that the interpreter needs when it starts.
    """

    def __init__(self, preload: Sequence[str], entry: str, **env: str) -> None:
        self.preload = tuple(preload)
        self.entry = launch_context.rank_entry or entry
        self._env = env
        self._output = -1
        self.rank_env: dict[str, str] = {}
        """Environment variables for the ranks, such as the job's token. They may be set after the start."""
        self.process: subprocess.Popen[bytes] | None = None
        self.sock: socket.socket | None = None
        """The socket to the fork server. It becomes readable when the server has sent a message or exited."""
        self.ready = False
        """Whether the fork server has finished preloading modules, so that ranks can be forked."""

    def start(self) -> int:
        """Start the fork server unless it has been, and return its output pipe, which one caller must close."""
        if self.process:
            return self._output
        parent_end, child_end = ipc.pair()
        self._output, write_end = os.pipe()
        fd = child_end.fileno()
        env = os.environ | self._env
        with child_end:
            args = "outlast.launch.replicas.forkserver", fd, os.getpid(), ",".join(self.preload)
            self.process = start_helper(*args, stdout=write_end, stderr=write_end, pass_fds=[fd], env=env)
        os.close(write_end)
        self.sock = parent_end
        return self._output

    def set_script_variables(self, variables: Variables) -> None:
        """Make the server import its modules with a script's environment variables, from its next start on."""
        self._env[PRELOAD_VARIABLES] = json.dumps(variables)

    def fork(self, rank: int, plan: RankPlan, env: Mapping[str, str], output: int, *store: int) -> None:
        """Ask the fork server to start the process of one rank.

        Args:
            rank: The rank within the group.
            plan: What the group runs.
            env: Additional environment variables.
            output: Descriptor for the rank's stdout and stderr. The caller closes its copy.
            store: Listening socket of the group's store, if this rank hosts it. The caller closes its copy.

        Raises:
            OSError: The fork server has exited.
        """
        assert self.sock is not None and self.ready
        group = plan.config.fault_tolerance.replica_id
        message = {"do": "fork", "group": group, "rank": rank, "life": plan.incarnation, "plan": plan.to_dict()}
        ipc.send(self.sock, message | {"entry": self.entry, "env": {**self.rank_env, **env}}, [output, *store])

    def receive(self) -> dict[str, Any] | None:
        """Return the fork server's next message, or None if it has exited; call `reap` then."""
        assert self.sock is not None
        message, _ = ipc.receive(self.sock)
        if message and message["is"] == "ready":
            self.ready = True
        return message

    def reap(self, timeout_s: float | None = None) -> int:
        """Wait for the fork server to exit, killing it after the timeout. Return its exit code (negative: a signal)."""
        assert self.process is not None and self.sock is not None
        self.sock.close()
        self.sock = None
        self.ready = False
        try:
            return self.process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            self.process.kill()
            return self.process.wait()
        finally:
            self.process = None

    def close(self) -> None:
        """Stop the fork server and all of its ranks."""
        if self.process is not None:
            if not self.ready:
                self.process.kill()  # still importing, so it wouldn't notice the socket closing
            self.reap(timeout_s=5.0)  # when the socket closes, it kills its ranks and exits
