"""The part of the launcher that runs on a Ray node: it starts one group's ranks, and reports to the driver."""

import contextlib
import dataclasses
import os
import select
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import ray
from ray._private.state import state as cluster_state

from outlast.config import with_run_dir
from outlast.config.context.rank_plan import RankPlan
from outlast.core.events import event_files, iter_line_blocks
from outlast.core.network.connections import Dialer
from outlast.core.network.keys import JobKey
from outlast.core.replication.lighthouse.gateway_client import GatewayAddress, GatewayClient
from outlast.errors import EXIT_FAILED, EXIT_FAILED_AFTER_TRAINING, EXIT_OK, EXIT_STOPPED
from outlast.launch.multinode.relay import Relay
from outlast.launch.outputs.journal import Journal
from outlast.launch.preemption_notice import poll_for_notice
from outlast.launch.replicas.forkserver_client import ForkServerClient
from outlast.launch.replicas.replica_process import ProcessOutput
from outlast.launch.store.outputs import OutputCopier
from outlast.launch.store.stored_start import prepare_listings
from outlast.programs.records.script_start import ScriptStart, write_start
from outlast.utils.files.atomic_fs import refresh
from outlast.utils.host.sockets import LOOPBACK, address_of, address_towards, listen
from outlast.utils.messages.credentials import remember_arguments
from outlast.utils.messages.log import logger
from outlast.utils.processes.process_handle import ProcessHandle
from outlast.utils.processes.rank_env import torchrun_variables
from outlast.utils.user_program import Program

POLL_S = 0.1
"""Maximum duration of `GroupRunner.poll`, which delays the calls behind it."""
_CLEANUP = 'exec 3<&0; (while read -r line; do ids=$line; done <&3; kill -s KILL -- $ids; rm -rf -- "$0") &'
"""Once its input ends, kills the process groups in the last line and removes a directory. Ray kills an actor and its
children without notice, so this runs in a grandchild."""


@dataclass(frozen=True)
class ActorSpec:
    """What the actors of a launch have in common. It holds secrets, so it must not be part of a runtime environment.

    Ray displays runtime environments, so the actors get this as the argument of a call.

    Attributes:
        fork_server: A fork server that hasn't been started.
        env: The launcher's variables for its ranks.
        default_env: The driver's other variables, which apply unless the node has its own value.
        directory: The driver's working directory if Ray has copied it to the nodes, else None.
        store: The URL or directory whose `outputs/` receives the files that the ranks write.
        marker: A file that the driver has written in `store`, and its text. None if that is a URL.
        shares_run_dir: Whether the ranks use the driver's run directory, rather than a temporary one.
        gateway: Where the nodes reach the lighthouse.
        start: What a script's run has begun with, which its ranks read from their run directory.
    """

    fork_server: ForkServerClient
    env: Mapping[str, str]
    default_env: Mapping[str, str]
    directory: Path | None
    store: str
    marker: tuple[Path, str] | None
    shares_run_dir: bool
    gateway: GatewayAddress
    start: ScriptStart | None = None


class Unshared(NamedTuple):
    """This node doesn't see the driver's file system."""

    host: str


class Ready(NamedTuple):
    """The fork server can fork ranks."""

    host: str


class Forked(NamedTuple):
    """A rank has started."""

    rank: int
    pid: int


class Exited(NamedTuple):
    """A rank has exited, or couldn't be forked. A negative code is a signal number."""

    rank: int
    code: int
    why: str


class Output(NamedTuple):
    """A rank's output. The fork server's counts as rank 0's."""

    rank: int
    data: bytes


class Events(NamedTuple):
    """New lines of an event file in the temporary run directory."""

    name: str
    data: bytes


class Draining:
    """Ray is about to remove this node."""


Message = Unshared | Ready | Forked | Exited | Output | Events | Draining


class GroupActor:
    """The Ray actor that holds a group's `GroupRunner`. Each method returns messages for the driver.

    It is an actor and not a task, because a running actor can be told to send a signal to its ranks.
    """

    def __init__(self) -> None:
        self._runner: GroupRunner | None = None

    def start(self, spec: ActorSpec, plan: RankPlan) -> list[Message]:
        """Create the runner, unless this node lacks a directory that all nodes must share."""
        interface = plan.config.fault_tolerance.interface
        host = address_of(interface) if interface else address_towards(spec.gateway.endpoint.private[0])
        if spec.marker and not _has_text(*spec.marker):
            return [Unshared(host)]
        self._runner = GroupRunner(spec, plan, host)
        return []

    def call(self, method: Callable[..., list[Message]], *args: object) -> list[Message]:
        """Call a method of the runner."""
        return method(self._runner, *args)


class GroupRunner:
    """Prepares a node's directories, starts a fork server, and runs the ranks of one group, across restarts."""

    def __init__(self, spec: ActorSpec, plan: RankPlan, host: str) -> None:
        self._host = host
        program = plan.program
        root = Path(tempfile.mkdtemp(prefix="outlast-ray-"))
        quiet: dict[str, Any] = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL, "start_new_session": True}
        self._cleanup = subprocess.Popen(["sh", "-c", _CLEANUP, root], stdin=subprocess.PIPE, bufsize=0, **quiet)
        os.environ.update({**spec.default_env, **os.environ, **spec.env})  # the store may need them too
        work = root / "work"
        self._run_dir = root / "run"
        (self._run_dir / "logs").mkdir(parents=True)
        if spec.start:
            write_start(self._run_dir, spec.start)
            prepare_listings(self._run_dir, "" if spec.shares_run_dir else spec.store)
        if spec.directory:  # Ray's copy serves other groups and later jobs too
            shutil.copytree(".", work, symlinks=True, ignore=lambda folder, _: ["runs"] if folder == "." else [])
            program = program and _relocate(program, spec.directory, work)
        work.mkdir(exist_ok=True)
        os.chdir(work)
        self._prefix = os.fsencode(f"{Path.cwd()}/")

        exclude = plan.config.checkpoint.exclude
        outputs = Journal.create(spec.store, str(self._run_dir), str(Path.cwd()), exclude, is_private=True)
        self._output_notices = list[str]()
        self._outputs = OutputCopier(outputs, self._output_notices.append)

        relay = Relay(port=0)
        key = JobKey.from_token(spec.fork_server.rank_env["OUTLAST_TOKEN"])
        relay.redirect(GatewayClient(spec.gateway, Dialer(key), host))
        ft = dataclasses.replace(plan.config.fault_tolerance, host=host, lighthouse=relay.url)
        config = dataclasses.replace(plan.config, fault_tolerance=ft)
        config = config if spec.shares_run_dir else with_run_dir(config, str(self._run_dir))
        self._plan = dataclasses.replace(plan, config=config, program=program, outputs=outputs)

        self._fork_server = spec.fork_server
        self._offsets = dict[Path, int]()
        self._ranks = dict[int, ProcessHandle]()
        self._pipes = {self._fork_server.start(): 0}
        self._logs: dict[int, ProcessOutput] = {}
        remember_arguments(program.args if program else ())
        self._drain_notices = list[str]()
        node = ray.get_runtime_context().get_node_id()
        draining_nodes = cluster_state.get_draining_nodes  # Ray has no public call for this
        on_notice = self._drain_notices.append
        poll_for_notice(lambda: "draining" if node in draining_nodes() else "", on_notice, logger.info)

    def fork(self, incarnation: str, size: int) -> list[Message]:
        """Request the group's processes."""
        plan = dataclasses.replace(self._plan, incarnation=incarnation)
        self._outputs.is_paused = False
        with listen(LOOPBACK) as store:
            for rank in range(size):
                read_end, write_end = os.pipe()
                self._pipes[read_end] = rank
                env = torchrun_variables(rank, size, rank, *store.getsockname()[:2])
                inherited = () if rank else (store.fileno(),)
                self._fork_server.fork(rank, plan, env, write_end, *inherited)
                os.close(write_end)
        return []

    def signal(self, rank: int, number: int) -> list[Message]:
        """Send a signal to a rank, unless it has exited."""
        if rank in self._ranks:
            self._ranks[rank].send_signal(number)
            self._outputs.is_paused |= number == signal.SIGTERM
        return []

    def poll(self) -> list[Message]:
        """Wait briefly for a message from the fork server. The output and events that precede it come first.

        Raises:
            ChildProcessError: The fork server has exited.
        """
        if self._drain_notices:
            self._drain_notices.pop()
            return [Draining()]
        messages = list[Output]()
        deadline = time.monotonic() + POLL_S
        sock = self._fork_server.sock
        assert sock
        while (wait_s := deadline - time.monotonic()) > 0:
            ready = select.select([sock, *self._pipes], [], [], wait_s)[0]
            if sock in ready:
                message = self._fork_server.receive()
                messages += self._read_output()
                if message is None:
                    output = b"".join(each.data for each in messages).decode(errors="replace").strip()
                    raise ChildProcessError(f"the fork server exited: {output.rpartition(chr(10))[2] or 'no output'}")
                return [*messages, *self._read_events(), self._follow(message)]
            messages += self._read_output()
        return [*messages, *self._read_events()]

    def _follow(self, message: Mapping[str, Any]) -> Message:
        """Track the ranks, copy their files before the last exit is reported, and convert the fork server's message."""
        if message["is"] == "forked":
            self._ranks[message["rank"]] = ProcessHandle(message["pid"], message["started"])
        elif message["is"] == "exited":
            self._ranks.pop(message["rank"]).close()
        assert self._cleanup.stdin
        self._cleanup.stdin.write(f"{' '.join(f'-{each.pid}' for each in self._ranks.values())}\n".encode())
        if message["is"] == "ready":
            return Ready(self._host)
        if message["is"] == "forked":
            return Forked(message["rank"], message["pid"])
        code = message.get("code", EXIT_FAILED)
        why = message["why"]
        if not self._ranks and code in (EXIT_OK, EXIT_STOPPED, EXIT_FAILED_AFTER_TRAINING):
            is_copied, line = self._outputs.finish(code != EXIT_STOPPED, code == EXIT_OK, lambda: False)
            code = code if is_copied else code or EXIT_FAILED_AFTER_TRAINING
            why = "; ".join(filter(None, (why, *self._output_notices, line)))
            self._output_notices.clear()
        return Exited(message["rank"], code, why)

    def _read_output(self) -> list[Output]:
        messages: list[Output] = []
        for fd in select.select([*self._pipes], [], [], 0)[0]:
            if data := os.read(fd, 1 << 20):
                data = data.replace(self._prefix, b"")  # so that all groups print the same tracebacks
                messages.append(Output(self._pipes[fd], data))
                self._log_of(fd).feed(data)
            else:
                self._log_of(fd).finish()
                del self._pipes[fd], self._logs[fd]
                os.close(fd)
        return messages

    def _log_of(self, fd: int) -> ProcessOutput:
        """Return the writer of a pipe's log for the store, which doesn't get the driver's files."""
        if fd not in self._logs:
            name = f"g{self._plan.config.fault_tolerance.replica_id or 0}.{self._pipes[fd]}".removesuffix(".0")
            self._logs[fd] = ProcessOutput(name, self._run_dir / "logs" / f"{name}.log", None, [])
        return self._logs[fd]

    def _read_events(self) -> list[Events]:
        return [
            Events(file.name, b"\n".join([*lines, b""]))
            for file in event_files(self._run_dir)
            for lines in iter_line_blocks(file, self._offsets)
        ]


def _has_text(file: Path, text: str) -> bool:
    refresh(file.parent)
    with contextlib.suppress(OSError):
        return file.read_text() == text
    return False


def _relocate(program: Program, original: Path, copy: Path) -> Program:
    """Return a program with its paths in the copy of a directory. Others, such as an installed command's, remain."""

    def move(path: str) -> str:
        moved = copy / Path(path).relative_to(original) if Path(path).is_relative_to(original) else None
        return str(moved) if moved and moved.exists() else path

    return dataclasses.replace(program, target=move(program.target), module_root=move(program.module_root))
