"""The lighthouse server, which handles gRPC calls from replica groups and launchers. `job_state` has the logic."""

import asyncio
import hmac
import re
import ssl
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import cache, partial
from typing import Any

from outlast.config import host_port
from outlast.core.replication.lighthouse import messages
from outlast.core.replication.lighthouse.gateway import Gateway
from outlast.core.replication.lighthouse.grpc_server import CALL_BYTES, Call, GrpcServer, encode_message
from outlast.core.replication.lighthouse.job_state import JobState, PendingRequest, RejectedError
from outlast.core.replication.lighthouse.persistence import JobRecord, StateStore
from outlast.core.replication.lighthouse.port_probe import PortProbe, find_probe
from outlast.core.replication.lighthouse.quorum import QuorumRules
from outlast.errors import ConfigError, os_error_message
from outlast.utils.host.sockets import raise_open_file_limit
from outlast.utils.processes.process_state import is_stopped, pid_namespace_id, state

MAX_WAITING = 256 << 20
"""Maximum total bytes of pending quorum requests."""
MAX_JOBS = 1000
MAX_NAME = 256
MAX_ENDPOINT = 600
MAX_REASON = 300
MAX_ATTENDING = 20_000
"""Maximum number of training processes that hold a stream open to the lighthouse, over all jobs."""
MAX_CONNECTIONS = 20_000
CHECK_S = 5.0
"""The interval between checks for idle and dead connections."""
_KEY = re.compile(r"[0-9a-f]{64}|")
_LATER_TRAINING = re.compile(r"g[0-9]+:[0-9a-f]{8}(-[0-9]+)")
"""A member's name in a program's second or later training, which is a separate job; see `training_suffix`."""
_EMPTY = encode_message(b"")


@dataclass(frozen=True)
class ServerSettings:
    """The lighthouse server's settings.

    Attributes:
        binds: The (host, port) pairs to listen on.
        rules: The quorum settings.
        require_token: Whether to reject calls without a job key.
        tls: The TLS context, or None for plain text.
        only_key: The key of the only job that is admitted, or "" to admit any.
        gateway: The port for other hosts, if a launcher runs this lighthouse for them.
    """

    binds: tuple[tuple[str, int], ...]
    rules: QuorumRules
    require_token: bool = False
    tls: ssl.SSLContext | None = None
    only_key: str = ""
    gateway: Gateway | None = None


class Clock:
    """A clock that excludes time during which this process was paused, when it couldn't receive heartbeats.

    Args:
        step_s: The clock must be read at least this often.
    """

    def __init__(self, step_s: float) -> None:
        self.step_s = step_s
        self._now = 0.0
        self._last = time.monotonic()

    def __call__(self) -> float:
        """Return the current time in seconds."""
        last, self._last = self._last, time.monotonic()
        self._now += min(self._last - last, 2 * self.step_s)
        return self._now


@dataclass(eq=False)
class Attendee:
    """A training process that holds a stream (`Attend`) open to the lighthouse, which notices its death that way.

    Attributes:
        member: The member's name.
        pid: The process ID if the process is on this host, else 0.
        probe: A probe that was confirmed to reach the process.
    """

    member: str
    pid: int
    probe: PortProbe | None = None


@dataclass(eq=False)
class JobEntry:
    """The server's record of one job: its state, its update timer and the streams that its processes hold open."""

    key: str
    job: JobState
    attending: dict[Call, Attendee] = field(default_factory=dict)
    timer: asyncio.TimerHandle | None = None
    due: bool = False

    def is_idle(self) -> bool:
        """Return whether the job has no members, requests or streams."""
        return not (self.job.last_seen or self.job.requests or self.attending)


class LighthouseServer:
    """The server that tracks which replica groups are alive and forms their quorums, for any number of jobs.

    Args:
        settings: The server's settings.
        store: Persists state across restarts, if given.
        log: Logs a line.
    """

    def __init__(self, settings: ServerSettings, store: StateStore | None, log: Callable[[str], None]) -> None:
        self.settings = settings
        self.clock = Clock(settings.rules.heartbeat_s / 10)
        self._opens_at = self.clock() + settings.rules.heartbeat_s
        self.jobs: dict[str, JobEntry] = {}
        self.refused = 0
        self._store = store
        self._log = log
        self._pending_bytes = self._attending = 0
        self._tasks: set[asyncio.Task[None]] = set()
        self._stopping = False
        self._last_response = (b"", _EMPTY)
        files_each = 3 if settings.gateway else 1  # it forwards a connection through a pair of sockets
        max_connections = min(MAX_CONNECTIONS, raise_open_file_limit() // files_each)  # each rank has a few
        self.net = GrpcServer(self._dispatch, max_connections, metadata=(messages.JOB,))
        self._handlers: dict[str, Callable[[Call, bytes], None]] = {
            messages.QUORUM: self._quorum,
            messages.HEARTBEAT: self._heartbeat,
            messages.LEAVE: self._leave,
            messages.ATTEND: self._attend,
            messages.VOUCH: self._vouch,
            messages.WAITS: self._wait_reason,
            messages.ECHO: _echo,
            messages.NUMBER: self._reserve_ids,
        }
        self._machine = pid_namespace_id()

    async def start(self) -> list[int]:
        """Start listening and return the ports.

        Raises:
            ConfigError: An address can't be bound.
        """
        for key, row in (self._store.jobs if self._store else {}).items():
            entry = self.jobs[key] = JobEntry(key, JobState(self.settings.rules, self._opens_at))
            entry.job.restore(*row, self.clock())
            self._schedule_update(entry)
        ports: list[int] = []
        for host, port in self.settings.binds:
            try:
                ports.append(await self.net.listen(host, port, self.settings.tls))
            except OSError as e:
                raise ConfigError(
                    f"can't listen on {host_port(host, port)}: {os_error_message(e)}; pass a different --bind"
                ) from None
        if self.settings.gateway:
            self.settings.gateway.open(self.net, self._spawn)
        self._spawn(self._tick())
        return ports

    async def stop(self) -> None:
        """Close all connections and cancel background tasks."""
        self._stopping = True
        if self.settings.gateway:
            self.settings.gateway.close()
        for task in self._tasks:
            task.cancel()
        self.net.close()
        await asyncio.sleep(0)  # flush the last bytes

    # Calls -----------------------------------------------------------------------------------------

    def _dispatch(self, call: Call, data: bytes) -> None:
        method = self._handlers.get(path := call.headers.get(":path", ""))
        if method is None:
            call.fail("UNIMPLEMENTED", f"unknown lighthouse method {path[:100]}")
            return
        try:
            key = call.headers.get(messages.JOB, "")
            only_key = self.settings.only_key
            if self.settings.require_token and not key:
                raise RejectedError("this lighthouse requires a token: set OUTLAST_TOKEN", "UNAUTHENTICATED")
            if only_key and not hmac.compare_digest(key.encode(errors="replace"), only_key.encode()):
                raise RejectedError("this lighthouse is private to a job with another OUTLAST_TOKEN", "UNAUTHENTICATED")
            method(call, data)
        except RejectedError as e:
            self._reject(call, e)

    def _reject(self, call: Call, error: RejectedError) -> None:
        self.refused += 1
        call.fail(error.code, str(error))

    def _quorum(self, call: Call, data: bytes) -> None:
        request = _parse(messages.QuorumRequest, data)
        entry = self._job_entry(call, request.requester.replica_id)
        size = len(data) + CALL_BYTES
        if self._pending_bytes + size > MAX_WAITING:
            own = size + sum(each.member.ByteSize() + CALL_BYTES for each in entry.job.requests.values())
            if own > MAX_WAITING:  # even without other jobs
                raise RejectedError(f"at least {own} bytes, expected at most {MAX_WAITING}", "OUT_OF_RANGE")
            raise RejectedError(
                "the lighthouse has too many pending quorum requests; retry later", "RESOURCE_EXHAUSTED"
            )
        pending = PendingRequest(request.requester, request.packs, partial(self._respond, call, size), self.clock())
        entry.job.add_request(pending)
        self._pending_bytes += size
        call.lost = partial(self._withdraw, entry, pending, size)
        self._schedule_update(entry)

    def _respond(self, call: Call, size: int, response: bytes | RejectedError) -> None:
        self._pending_bytes -= size
        if isinstance(response, RejectedError):
            self._reject(call, response)
            return
        if response is not self._last_response[0]:
            self._last_response = (response, encode_message(response))
        call.respond(self._last_response[1])

    def _withdraw(self, entry: JobEntry, pending: PendingRequest, size: int) -> None:
        self._pending_bytes -= size
        entry.job.withdraw(pending)

    def _heartbeat(self, call: Call, data: bytes) -> None:
        name = _parse(messages.HeartbeatRequest, data).replica_id
        entry = self._job_entry(call, name)
        if entry.job.heartbeat(name, self.clock(), call.connection.peer):
            self._schedule_update(entry)
        call.respond(_EMPTY)

    def _leave(self, call: Call, data: bytes) -> None:
        request = _parse(messages.LeaveRequest, data)
        entry = self._job_entry(call, request.replica_id)
        name = request.replica_id
        self._remove_member(entry, name, request.reason or "no reason given", request.gone)
        entry.job.track_busy_holder(name, request.reason, request.gone, self.clock())
        step = entry.job.peer_step(name)
        response = messages.LeaveResponse(
            others=entry.job.peer_has_state(name), peer_alive=step is not None, peer_step=step
        )
        response.highest_step = entry.job.step
        response.compiling = entry.job.track_compilation(name, request.reason, self.clock())
        call.respond(encode_message(response.SerializeToString()))

    def _attend(self, call: Call, data: bytes) -> None:
        request = _parse(messages.AttendRequest, data)
        name = request.replica_id
        entry = self._job_entry(call, name)
        if cause := entry.job.gone.get(name):
            raise RejectedError(f"{name} has left permanently: {cause}", "FAILED_PRECONDITION")
        if self._attending >= MAX_ATTENDING:
            raise RejectedError(
                f"the lighthouse already watches its maximum of {MAX_ATTENDING} training processes",
                "RESOURCE_EXHAUSTED",
            )
        missed = entry.job.missed_departures(name, request.peers, self.clock())
        entry.job.revive(name)
        self._attending += 1
        is_local = bool(self._machine) and request.machine == self._machine
        entry.attending[call] = Attendee(name, request.pid if is_local else 0)
        call.lost = partial(self._on_stream_lost, entry, name, call)
        call.flush()
        if missed:
            call.send(_encode_departures(missed))
        self._spawn(self._find_probe(entry.attending[call], request.probe[:MAX_ENDPOINT], call.connection.peer))

    async def _find_probe(self, attendee: Attendee, endpoint: str, peer: str) -> None:
        gateway = self.settings.gateway
        attendee.probe = await find_probe(endpoint, attendee.member, peer, gateway.dialer if gateway else None)

    def _on_stream_lost(self, entry: JobEntry, name: str, call: Call) -> None:
        self._attending -= 1
        attendee = entry.attending.pop(call, None)
        if attendee and attendee.probe and not self._stopping:
            self._spawn(self._check_process(entry, name, attendee.probe))

    async def _check_process(self, entry: JobEntry, name: str, probe: PortProbe) -> None:
        """Remove a group whose stream to the lighthouse broke, if a port probe suggests that its process has exited."""
        reason = f"its process ended or its network was reset: nothing listens on port {probe.address[1]} any more"
        if await probe.has_closed() and entry.job.presume_dead(name, reason):
            self._schedule_update(entry)
            await asyncio.sleep(self.settings.rules.heartbeat_s)
            entry.job.interrupt_peers(name)
            self._schedule_update(entry)

    def _vouch(self, call: Call, data: bytes) -> None:
        request = _parse(messages.VouchRequest, data)
        job = self._job_entry(call, request.replica_id).job
        for name in request.members:
            if name in job.last_seen:  # a member that has left must announce its own return
                job.heartbeat(name, self.clock())
        call.respond(_EMPTY)

    def _wait_reason(self, call: Call, data: bytes) -> None:
        name = _parse(messages.WaitsRequest, data).replica_id
        text = self._job_entry(call, name).job.wait_reason(name, self.clock())
        call.respond(encode_message(messages.WaitsResponse(text=text).SerializeToString()))

    def _reserve_ids(self, call: Call, data: bytes) -> None:
        request = _parse(messages.NumberRequest, data)
        entry = self._job_entry(call, request.launch)
        is_new = request.launch not in entry.job.numbers
        first = entry.job.reserve_ids(request.launch, request.had, self.clock())
        if is_new:
            self._persist(entry)
        call.respond(encode_message(messages.NumberResponse(first=first).SerializeToString()))

    # Liveness --------------------------------------------------------------------------------------

    def _is_alive(self, entry: JobEntry, name: str) -> bool:
        """Return whether a group with late heartbeats is merely slow: its processes run, or their hosts respond."""
        found = [(call, process) for call, process in entry.attending.items() if process.member == name]
        heartbeat_s = self.settings.rules.heartbeat_s
        return bool(found) and all(
            not is_stopped(process.pid)
            if process.pid and state(process.pid)
            else call.connection.is_responsive(heartbeat_s)
            for call, process in found
        )

    def _ping_late_members(self, entry: JobEntry) -> None:
        """Ping the hosts of members with late heartbeats, before those members expire."""
        now = self.clock()
        heartbeat_s = self.settings.rules.heartbeat_s
        late = set[str]()
        for name, at in entry.job.last_seen.items():  # oldest first
            if now - at < heartbeat_s / 2:
                break
            late.add(name)
        for call, process in entry.attending.items() if late else ():
            if process.member in late and not process.pid:
                call.connection.ping(heartbeat_s / 2)

    # Jobs ------------------------------------------------------------------------------------------

    def _job_entry(self, call: Call, name: str) -> JobEntry:
        """Return the job of a call from the member or launcher `name`, creating it if necessary.

        Raises:
            RejectedError: The name or the job key is malformed, or there are too many jobs.
        """
        if not 0 < len(name) <= MAX_NAME:
            raise RejectedError(f"replica_id has {len(name)} characters: expected 1 to {MAX_NAME}")
        given = call.headers.get(messages.JOB, "")
        later = _LATER_TRAINING.fullmatch(name)
        key = given + (later[1] if later else "")
        if entry := self.jobs.get(key):
            return entry
        if not _KEY.fullmatch(given):
            raise RejectedError(
                f"the gRPC metadata {messages.JOB} is malformed: expected a job key of 64 hexadecimal digits"
            )
        if len(self.jobs) >= MAX_JOBS:
            idle = next((entry for entry in self.jobs.values() if entry.is_idle()), None)
            if idle is None:
                raise RejectedError(
                    f"a lighthouse serves at most {MAX_JOBS} jobs; start another lighthouse for this job",
                    "RESOURCE_EXHAUSTED",
                )
            self._evict(idle)
        entry = self.jobs[key] = JobEntry(key, JobState(self.settings.rules, self._opens_at))
        return entry

    def _evict(self, entry: JobEntry) -> None:
        del self.jobs[entry.key]
        if entry.timer:
            entry.timer.cancel()
        if self._store:
            self._store.save(entry.key, None)

    def _remove_member(self, entry: JobEntry, name: str, reason: str, gone: bool) -> None:
        if entry.job.leave(name, reason[:MAX_REASON], gone):
            self._schedule_update(entry)
            if gone:
                self._persist(entry)

    def _schedule_update(self, entry: JobEntry) -> None:
        """Schedule a check for whether the job can form a quorum.

        Changes that arrive before it runs share one check.
        """
        if not entry.due:
            entry.due = True
            asyncio.get_running_loop().call_soon(self._update, entry)

    def _update(self, entry: JobEntry) -> None:
        entry.due = False
        now = self.clock()
        if entry.job.update(now, time.time_ns(), partial(self._is_alive, entry)):
            self._persist(entry)
        if entry.job.departures:  # announced in one batch, because a failed switch causes hundreds at once
            batch = _encode_departures(entry.job.departures)
            entry.job.departures.clear()
            for call in entry.attending:
                call.send(batch)
        if entry.timer:
            entry.timer.cancel()
            entry.timer = None
        if entry.job.until < float("inf"):
            wait_s = max(0.0, entry.job.until - now) + 0.001
            entry.timer = asyncio.get_running_loop().call_later(wait_s, self._schedule_update, entry)

    def _persist(self, entry: JobEntry) -> None:
        if self._store:
            job = entry.job
            self._store.save(entry.key, JobRecord(job.quorum_id, job.previous, dict(job.gone), dict(job.numbers)))

    async def _tick(self) -> None:
        checked = time.monotonic()
        log_once = cache(self._log)
        while True:
            self.clock()
            for entry in self.jobs.values():
                self._ping_late_members(entry)
            if (limit := self.net.max_connections) <= len(self.net.connections):
                remedy = "raise the hard limit on open files" if limit < MAX_CONNECTIONS else "use fewer ranks"
                log_once(f"{limit} connections are open, which is the maximum, so further ones are closed: {remedy}")
            if time.monotonic() - checked > CHECK_S:
                checked = time.monotonic()
                self.net.check()
            await asyncio.sleep(self.clock.step_s)

    def _spawn(self, work: Any) -> None:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)


def _echo(call: Call, data: bytes) -> None:
    padding = _parse(messages.Echo, data).padding[: messages.ECHO_BYTES]
    call.respond(encode_message(messages.Echo(padding=padding).SerializeToString()))


def _encode_departures(departures: Iterable[tuple[str, str, bool, int]]) -> bytes:
    return b"".join(
        encode_message(messages.Departure(replica_id=name, reason=cause, gone=gone, after=after).SerializeToString())
        for name, cause, gone, after in departures
    )


def _parse(message: Any, data: bytes) -> Any:
    try:
        return message.FromString(data)
    except Exception:  # protobuf's errors have no public base class
        raise RejectedError(f"the request isn't a valid {message.DESCRIPTOR.full_name}") from None
