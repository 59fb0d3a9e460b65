"""`outlast join`, `leave` and `kill`, and the server that handles them on the control socket `RUN/launch.sock`."""

import contextlib
import socket
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from outlast.config.fault_tolerance import REPLICA_IDS_PER_LAUNCHER
from outlast.core.run_dir import checkpoint_files
from outlast.core.run_dir.run_lock import LockHolder, find_lock_holders
from outlast.errors import EXIT_OK, ConfigError, UnavailableError
from outlast.launch.command_line.options import MAX_GROUPS, read_join_options, read_kill_options, read_leave_options
from outlast.launch.event_loop import EventLoop
from outlast.launch.helpers import ipc
from outlast.launch.loop_watcher import describe_conflict
from outlast.launch.replicas import restart_policy
from outlast.launch.replicas.host_ports import check_enough_ports
from outlast.launch.replicas.replica_pool import ReplicaPool
from outlast.launch.replicas.replica_process import ReplicaGroup
from outlast.launch.run_directory import ControlSocket, control_sockets
from outlast.utils.messages.plain_text import single_line

RESPONSE_TIMEOUT_S = 30.0
"""Maximum wait for a response. It doesn't apply to `leave`, which waits until the groups have exited."""


class ControlServer:
    """Handles requests to add, remove and kill groups while the job trains.

    Args:
        loop: The launcher's event loop.
        pool: The launcher's groups.
        closed: Returns the reason why the launcher is shutting down, or "" if it isn't.
        kill: Kills processes by name.
    """

    def __init__(
        self, loop: EventLoop, pool: ReplicaPool, closed: Callable[[], str], kill: Callable[[list[str]], None]
    ) -> None:
        self._loop = loop
        self._pool = pool
        self._options = pool.options
        self._closed = closed
        self._kill = kill
        self._listener: socket.socket | None = None
        self._waiting: list[tuple[socket.socket, list[ReplicaGroup]]] = []
        """Clients of `leave`, each with the groups whose exit it is waiting for."""

    def open(self, path: Path) -> None:
        """Listen for `outlast join`, `leave` and `kill` requests on the Unix socket `path`."""
        try:
            self._listener = ipc.listen(path)
            self._loop.watch(self._listener.fileno(), self._handle_request)
        except OSError as e:
            self._loop.log(f"`outlast join`, `leave` and `kill` are unavailable: cannot listen on {path}: {e.strerror}")

    def poll(self) -> None:
        """Reply to each waiting `outlast leave` command whose groups have all exited."""
        for client, groups in [w for w in self._waiting if all(g.state == "out" for g in w[1])]:
            self._waiting.remove((client, groups))
            with contextlib.suppress(OSError), client:
                ipc.send(client, {"left": {g.name: g.reason for g in groups}})

    def close(self) -> None:
        """Send the responses that are ready, then close all sockets."""
        self.poll()
        for client, _ in self._waiting:
            client.close()
        if self._listener:
            self._loop.unwatch(self._listener.fileno())
            self._listener.close()

    def _handle_request(self) -> None:
        assert self._listener
        with contextlib.suppress(OSError, ValueError):  # the client disconnected or sent a malformed message
            client, _ = self._listener.accept()
            client.settimeout(1.0)
            message = ipc.receive(client)[0] or {}
            try:
                if "leave" in message:
                    self._waiting.append((client, self.leave(message["leave"], force=bool(message.get("force")))))
                    return
                if "kill" in message:
                    self._check_open()
                    self._kill([str(target) for target in message["kill"]])
                    response: dict[str, Any] = {}
                else:
                    response = self.join(message.get("join"))
            except ConfigError as e:
                response = {"error": str(e)}
            with client:
                ipc.send(client, response)

    def join(self, requested: object) -> dict[str, Any]:
        """Add replica groups to the running job, given either a count or a list of group numbers.

        Raises:
            ConfigError: The groups can't be added.
        """
        self._check_resizable()
        pool = self._pool
        present = len(self._pool.present())
        if isinstance(requested, list):
            numbers = self._validate_numbers(requested)
            groups = [pool.group(number) for number in numbers]
            if active := [g.name for g in groups if g.state != "out" or g.outcome == "finished"]:
                raise ConfigError(f"{_format_names(active)} cannot rejoin: still running, or already finished")
        elif type(requested) is int and 1 <= requested <= MAX_GROUPS - present:
            numbers = restart_policy.free_numbers(requested, pool.departed(), pool.numbers.stop)
        else:
            raise ConfigError(
                f"cannot add {requested!r} groups to the current {present}: at most {MAX_GROUPS} in total"
            )
        if (loops := pool.loops) and loops.nests and present + len(numbers) > 1:
            raise ConfigError(describe_conflict(loops, "only one group can run that"))
        shared = self._options.with_others or self._options.lighthouse
        if shared and max(numbers) >= pool.numbers.start + REPLICA_IDS_PER_LAUNCHER:  # those are another launch's
            raise ConfigError(
                f"cannot add {requested!r} groups to the current {present}: "
                f"at most {REPLICA_IDS_PER_LAUNCHER} per launch"
            )
        check_enough_ports(self._options, present + len(numbers))
        self._loop.emit("join", groups=numbers)
        self._pool.add(numbers)
        config = self._options.config
        total = present + len(numbers)
        microbatches = self._options.front_end.microbatches(config, self._options.ranks)
        spare = total - config.fault_tolerance.busy(total, microbatches or total)
        spares = f"; groups outnumber microbatches by {spare}: spares stay idle until a group is lost" if spare else ""
        self._loop.log("joined: " + ", ".join(f"g{n}" for n in numbers) + spares)
        return {"groups": numbers, "spare": spare}

    def leave(self, requested: object, *, force: bool = False) -> list[ReplicaGroup]:
        """Ask groups to exit after the current step, and don't restart them.

        Raises:
            ConfigError: A group is unknown or has left, or training couldn't continue and `force` is false.
        """
        self._check_resizable()
        leaving = [self._pool.group(n) for n in self._validate_numbers(requested)]
        present = self._pool.present()
        if gone := [f"{g.name} ({g.reason or 'already asked to leave'})" for g in leaving if g not in present]:
            raise ConfigError(f"cannot remove a group that is no longer in the job: {', '.join(gone)}")
        reason = restart_policy.check_can_leave(
            {g.number for g in leaving},
            {g.number for g in present},
            self._loop.progress.holders.keys(),
            self._options.config.fault_tolerance.min_replica_size,
        )
        if reason and not force:
            raise ConfigError(reason)
        self._loop.emit("leave", groups=[g.number for g in leaving])
        self._pool.leave(leaving)
        self._loop.log(f"asked to leave: {_format_names([g.name for g in leaving])}")
        return leaving

    def _check_open(self) -> None:
        if reason := self._closed():
            raise ConfigError(f"the launcher is shutting down: {reason}")

    def _check_resizable(self) -> None:
        self._check_open()
        if self._options.nodes > 1:
            raise ConfigError(
                "with --nodes-per-group, hosts join and leave instead of groups: run the launch command on another "
                "host, or send SIGTERM to a host's launcher"
            )

    def _validate_numbers(self, requested: object) -> list[int]:
        """Return the group numbers in a request, after checking that this launcher runs or ran each group."""
        groups = self._pool.groups
        numbers = sorted({n for n in requested if type(n) is int}) if isinstance(requested, list) else []
        if unknown := [f"g{n}" for n in numbers if n not in self._pool.numbers]:
            raise ConfigError(
                f"unknown group {_format_names(unknown)}: the groups are {_format_names([g.name for g in groups])}"
            )
        if not numbers:
            raise ConfigError(f"{requested!r}: expected group numbers")
        return numbers


def _format_names(names: Sequence[str]) -> str:
    return ", ".join(names) if len(names) <= 12 else f"{names[0]} to {names[-1]}"


# Commands ------------------------------------------------------------------------------------------


def join_command(args: Sequence[str]) -> int:
    """Run `outlast join` and return the exit code.

    Raises:
        UserError: No launcher is running in the directory, or it rejected the request.
    """
    options = read_join_options(args)
    for sockets, numbers in _route(options.run_dir, options.numbers):
        response = _request_any(options.run_dir, sockets, {"join": numbers or options.groups}, RESPONSE_TIMEOUT_S)
        names = [f"g{n}" for n in response["groups"]]
        count = response["spare"]
        spare = f"; {count} of the groups are spares: there are no microbatches for them" if count else ""
        print(f"outlast join: added {', '.join(names)}{spare}; see {options.run_dir / 'logs' / names[0]}.log")
    return EXIT_OK


def leave_command(args: Sequence[str]) -> int:
    """Run `outlast leave`, wait until the groups have exited, and return the exit code.

    Raises:
        UserError: No launcher is running in the directory, or it rejected the request.
    """
    options = read_leave_options(args)
    for sockets, numbers in _route(options.run_dir, options.numbers):
        response = _request_any(options.run_dir, sockets, {"leave": numbers, "force": options.force}, None)
        for name, reason in response["left"].items():
            print(f"outlast leave: {name} has left: {single_line(reason)}")
    return EXIT_OK


def kill_command(args: Sequence[str]) -> int:
    """Run `outlast kill` and return the exit code once the signals are sent.

    Raises:
        UserError: No launcher is running in the directory, or a target has no process.
    """
    options = read_kill_options(args)
    for sockets, targets in _route(options.run_dir, options.targets):
        _request_any(options.run_dir, sockets, {"kill": targets}, RESPONSE_TIMEOUT_S)
        print(f"outlast kill: killed {', '.join(targets)}; the launcher restarts killed processes")
    return EXIT_OK


def _route[Target: (int, str)](
    run_dir: Path, targets: Sequence[Target]
) -> list[tuple[list[ControlSocket], list[Target]]]:
    """Assign the groups or processes named in a command to the launchers that run them.

    Returns (control sockets to try in order, targets) pairs.
    """
    sockets = control_sockets(run_dir)
    shares: dict[tuple[ControlSocket, ...], list[Target]] = {}
    for target in targets:
        number = str(target).removeprefix("g").partition(".")[0]
        first = int(number) // REPLICA_IDS_PER_LAUNCHER * REPLICA_IDS_PER_LAUNCHER if number.isdecimal() else -1
        owners = [each for each in sockets if each.first == first]
        if owners:  # a launch without --with-others may have succeeded a killed one that left its socket behind
            owners += [each for each in sockets if each.first is None]
        shares.setdefault(tuple(owners or sockets), []).append(target)
    return [(list(owners), share) for owners, share in shares.items()] or [(sockets, [])]


def _request_any(
    run_dir: Path, sockets: Sequence[ControlSocket], request: dict[str, Any], timeout_s: float | None
) -> dict[str, Any]:
    """Send a request to each launcher's control socket in turn, and return the first successful response."""
    errors: list[str] = []
    for each in sockets:
        if (response := _request(run_dir, each.path, request, timeout_s)) is None:
            continue
        if "error" not in response:
            return response
        errors.append(response["error"])
    if errors:
        raise ConfigError(f"the launcher in {run_dir} rejected the request: {errors[0]}")
    lock_holders = find_lock_holders(run_dir)
    hosts = sorted({each.host for each in sockets} & {user.host for user in lock_holders} - {socket.gethostname()})
    if hosts:
        raise ConfigError(f"the launcher in {run_dir} runs on another host; run this command on {' or '.join(hosts)}")
    is_in_transition = lock_holders and all(user.kind == "launch" for user in lock_holders)
    raise (UnavailableError if is_in_transition else ConfigError)(_explain_no_response(run_dir, lock_holders))


def _request(run_dir: Path, path: Path, request: dict[str, Any], timeout_s: float | None) -> dict[str, Any] | None:
    """Send a request to one control socket. Return the response, or None if no launcher listens there."""
    sock = response = None
    try:
        with ipc.connect(path, RESPONSE_TIMEOUT_S) as sock:
            ipc.send(sock, request)
            sock.settimeout(timeout_s)
            response, _ = ipc.receive(sock)
    except TimeoutError:
        raise ConfigError(
            f"the launcher in {run_dir} did not respond within {RESPONSE_TIMEOUT_S:g} s; if it is paused, "
            "it will handle the request when it resumes"
        ) from None
    except OSError:
        if sock is None:
            return None
    if response is None:
        raise UnavailableError(f"the launcher in {run_dir} exited before it responded")
    return response


def _explain_no_response(run_dir: Path, lock_holders: Sequence[LockHolder]) -> str:
    """Return an error message for a run directory in which no launcher responds, given the processes that use it."""
    if manual := [user for user in lock_holders if user.kind != "launch"]:
        names = _format_names([str(user) for user in manual])
        pid = manual[0].pid
        if manual[0].kind == "train":
            return (
                f"{run_dir} is a plain run without replica groups ({names}): press Ctrl-C in its terminal or run "
                f"`kill {pid}` to checkpoint and stop it"
            )
        return (
            f"the groups in {run_dir} were started manually, not by `outlast launch`: {names}; press Ctrl-C in a "
            f"group's terminal or run `kill {pid}` to make it exit after the current step"
        )
    if lock_holders:
        return f"the {lock_holders[0]} in {run_dir} is not reachable: it is starting, shutting down, or on another host"
    if done := checkpoint_files.done_marker(run_dir):
        return f"no launcher is running in {run_dir}; the run is finished (step {done['step']})"
    return (
        f"no launcher is running in {run_dir}: expected the run directory that a live `outlast launch` has printed; "
        "to resume the run, or to add a machine to a pool, repeat the launch command"
    )
