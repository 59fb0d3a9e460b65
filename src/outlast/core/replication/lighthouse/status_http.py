"""The lighthouse's plain HTTP endpoints: `/` (status as JSON), `/metrics` (Prometheus) and `/healthz`.

Job keys are never shown, because a key is enough to join the job.
"""

import asyncio
import contextlib
import hashlib
import json
import os
import resource
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

from outlast import __version__
from outlast.core.replication.lighthouse.job_state import JobState
from outlast.core.replication.lighthouse.server import LighthouseServer

MAX_READERS = 50
READ_TIMEOUT_S = 5.0
MAX_DEPARTED_SHOWN = 10
"""The number of departed members that the status lists."""


def job_name(key: str) -> str:
    """Return a job's display name: a short hash of its secret key."""
    return hashlib.sha256(key.encode()).hexdigest()[:8] if key else "no token"


def status(server: LighthouseServer) -> dict[str, Any]:
    """Return the status of all jobs."""
    now = server.clock()
    return {
        "outlast": __version__,
        "time": _time(0.0),
        "jobs": {job_name(key): _job(entry.job, now) for key, entry in server.jobs.items()},
    }


def _job(job: JobState, now: float) -> dict[str, Any]:
    decision = job.decide(now)
    members = {
        name: {
            "since": _time(now - job.since[name]),
            "heard_s_ago": round(now - last_seen, 1),
            "asks_since": _time(now - job.requests[name].since) if name in job.requests else None,
        }
        for name, last_seen in sorted(job.last_seen.items())
    }
    return {
        "decision": decision.reason,
        "members": members,
        "last_quorum": {"id": job.quorum_id, "members": job.previous},
        "gone": dict(list((job.presumed_dead | job.gone).items())[-MAX_DEPARTED_SHOWN:]),
    }


def _time(ago_s: float) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() - ago_s))


def metrics(server: LighthouseServer) -> str:
    """Return the metrics in Prometheus text format. Labels are hexadecimal, so nothing needs escaping."""
    jobs = {job_name(key): entry.job for key, entry in server.jobs.items()}
    cpu = resource.getrusage(resource.RUSAGE_SELF)
    pages = Path("/proc/self/statm").read_text().split()[1]
    lines: list[str] = []

    def add(name: str, kind: str, help: str, values: Iterable[tuple[str, float]]) -> None:
        lines.extend((f"# HELP {name} {help}", f"# TYPE {name} {kind}"))
        lines.extend(f'{name}{{job="{job}"}} {value}' if job else f"{name} {value}" for job, value in values)

    def add_per_job(name: str, kind: str, help: str, value: Callable[[JobState], float]) -> None:
        add(f"outlast_lighthouse_{name}", kind, help, [(label, value(job)) for label, job in jobs.items()])

    add_per_job("members", "gauge", "Replica groups that are alive.", lambda job: len(job.last_seen))
    add_per_job("asking", "gauge", "Replica groups that are waiting for a quorum.", lambda job: len(job.requests))
    add_per_job("quorum_members", "gauge", "Replica groups in the last quorum.", lambda job: len(job.previous or ()))
    add_per_job("quorums_total", "counter", "Quorums formed.", lambda job: job.counts.quorums)
    add_per_job("changes_total", "counter", "Quorums whose membership changed.", lambda job: job.counts.changes)
    add_per_job(
        "departures_total",
        "counter",
        "Replica groups that left, stopped sending heartbeats or died.",
        lambda job: job.counts.departures,
    )
    text = "Seconds from a quorum's first request until it formed, summed over all quorums."
    add_per_job("quorum_wait_seconds_total", "counter", text, lambda job: round(job.counts.waited_s, 6))
    add("outlast_lighthouse_connections", "gauge", "Open connections.", [("", len(server.net.connections))])
    add("outlast_lighthouse_refused_total", "counter", "Calls rejected.", [("", server.refused)])
    add("process_cpu_seconds_total", "counter", "CPU time.", [("", round(cpu.ru_utime + cpu.ru_stime, 2))])
    memory = int(pages) * os.sysconf("SC_PAGE_SIZE")
    add("process_resident_memory_bytes", "gauge", "Resident memory.", [("", memory)])
    return "\n".join(lines) + "\n"


async def serve(server: LighthouseServer, host: str, port: int) -> asyncio.Server:
    """Start the HTTP server for the lighthouse's status page, metrics and health check.

    Raises:
        OSError: The address can't be bound.
    """
    readers = 0

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal readers
        readers += 1
        try:
            if readers > MAX_READERS:
                return
            with contextlib.suppress(OSError, ValueError, asyncio.IncompleteReadError, asyncio.LimitOverrunError):
                async with asyncio.timeout(READ_TIMEOUT_S):
                    request = await reader.readuntil(b"\r\n\r\n")
                    writer.write(_response(server, request.split(b" ", 2)))
                    await writer.drain()
        finally:
            readers -= 1
            writer.close()

    return await asyncio.start_server(handle, host, port, limit=16 << 10)


def _response(server: LighthouseServer, request_line: list[bytes]) -> bytes:
    kind = "text/plain; charset=utf-8"
    body = ""
    code = "200 OK"
    path = request_line[1].partition(b"?")[0] if len(request_line) == 3 else b""
    if request_line[0] not in (b"GET", b"HEAD"):
        body = "only GET and HEAD are supported\n"
        code = "405 Method Not Allowed"
    elif path == b"/healthz":
        body = "ok\n"
    elif path == b"/metrics":
        body = metrics(server)
        kind = "text/plain; version=0.0.4; charset=utf-8"
    elif path == b"/":
        body = json.dumps(status(server), indent=2) + "\n"
        kind = "application/json"
    else:
        body = "not found; try /, /metrics or /healthz\n"
        code = "404 Not Found"
    data = body.encode()
    head = f"HTTP/1.1 {code}\r\nContent-Type: {kind}\r\nContent-Length: {len(data)}\r\nConnection: close\r\n\r\n"
    return head.encode() + (b"" if request_line[0] == b"HEAD" else data)
