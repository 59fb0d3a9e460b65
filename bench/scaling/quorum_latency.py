"""Measure quorum latency in a large job: the time from the last member's request to each response.

    python -m bench quorum_latency [--members 1000] [--seconds 30] [--url URL]

All members belong to one job. Each sends a heartbeat every second and requests a quorum every 5 s at a random offset,
with as much metadata as an outlast group. The server is pinned to one core, and the members to the others. Prints one
JSON line:

    median_ms, p99_ms    latency over all responses
    small_ms             median round trip of consecutive quorums of 3 members
    server               the server's utilization of its core
    quorums, answer_kb   number of quorums, and the size of each member's response
    rss_mb               the server's resident memory at the end
"""

import argparse
import asyncio
import json
import os
import random
import re
import statistics
import struct
import subprocess
import sys
import tempfile
import time
import zlib
from pathlib import Path
from typing import Any

from outlast.core.network.keys import job_key
from outlast.core.replication.lighthouse import messages
from tests.support.http2_frames import (
    DATA,
    END_HEADERS,
    END_STREAM,
    HEADERS,
    PREFACE,
    SETTINGS,
    WINDOW_UPDATE,
    frame,
    header,
    message,
)

HEARTBEAT_INTERVAL_S = 1.0
QUORUM_INTERVAL_S = 5.0


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n")[0])
    parser.add_argument("--members", type=int, default=1000, help="number of simulated groups")
    parser.add_argument("--seconds", type=float, default=30.0, help="duration of the measurement")
    parser.add_argument("--url", help="address of a running lighthouse (default: start outlast's)")
    options = parser.parse_args()
    cores = sorted(os.sched_getaffinity(0))
    with tempfile.TemporaryDirectory() as directory:
        if options.url:
            print(json.dumps(asyncio.run(_measure(options, None))))
            return
        arguments = ["lighthouse", "--bind=127.0.0.1:0", f"--state={directory}/state.db", "--http=none"]
        command = [sys.executable, "-m", "outlast.cli", *arguments]
        with subprocess.Popen(
            command, stderr=subprocess.PIPE, text=True, preexec_fn=lambda: os.sched_setaffinity(0, cores[:1])
        ) as server:
            try:
                assert server.stderr
                match = re.search(r"http://\S+", server.stderr.readline())
                assert match, "the lighthouse did not print its address"
                options.url = match[0]
                os.sched_setaffinity(0, cores[1:] or cores)
                print(json.dumps(asyncio.run(_measure(options, server.pid))))
            finally:
                server.terminate()


def _cpu_s(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def _member(name: str, step: int) -> Any:
    """Return a quorum member with as much metadata as a real group's, most of it identical across members."""
    data = {
        "nonce": random.getrandbits(30),
        "fingerprint": {f"section.setting_{n}": f"value {n * n}" for n in range(40)},
        "window": {str(step - n): f"{zlib.crc32(bytes([n])):08x}" * 4 for n in range(8)},
        "held": "",
        "live": "0" * 16,
        "asks": step,
        "heals": 0,
        "ran": True,
        "floor": 0,
    }
    return messages.QuorumMember(
        replica_id=name,
        address=f"127.0.0.1:{random.randrange(9999)}",
        store_address="127.0.0.1:1",
        step=step,
        world_size=8,
        data=json.dumps(data),
    )


class MemberClient(asyncio.Protocol):
    """A minimal gRPC client. With a thousand grpcio clients, the benchmark would measure the clients instead."""

    def __init__(self, job: str) -> None:
        self._job, self._stream, self._buffer = job, -1, b""
        self._size = self._skip = 0
        self._pending: dict[int, asyncio.Future[int]] = {}

    def connection_made(self, transport: Any) -> None:
        self._transport = transport
        windows = frame(SETTINGS, 0, 0, struct.pack(">HL", 4, 2**30)) + frame(
            WINDOW_UPDATE, 0, 0, struct.pack(">L", 2**30)
        )
        transport.write(PREFACE + windows)

    def call(self, path: str, request: Any) -> "asyncio.Future[int]":
        """Send a request, and return a future for the size of the response in bytes."""
        self._stream += 2
        names = {":method": "POST", ":scheme": "http", ":path": path, ":authority": "lighthouse", "te": "trailers"}
        names |= {"content-type": "application/grpc", messages.JOB: self._job}
        headers = b"".join(header(name.encode(), value.encode()) for name, value in names.items())
        body = message(request.SerializeToString())
        self._transport.write(
            frame(HEADERS, END_HEADERS, self._stream, headers) + frame(DATA, END_STREAM, self._stream, body)
        )
        self._pending[self._stream] = asyncio.get_running_loop().create_future()
        return self._pending[self._stream]

    def data_received(self, data: bytes) -> None:
        offset = min(self._skip, len(data))
        self._skip -= offset
        if self._skip:
            return  # still inside the response body
        data, offset = self._buffer + data[offset:], 0
        while len(data) - offset >= 9:
            size, kind = int.from_bytes(data[offset : offset + 3]), data[offset + 3]
            if kind == DATA:
                self._size += size
                self._skip = max(0, offset + 9 + size - len(data))
            elif len(data) - offset - 9 < size:
                break
            elif kind == HEADERS and data[offset + 4] & END_STREAM:
                self._pending.pop(int.from_bytes(data[offset + 5 : offset + 9])).set_result(self._size)
                self._size = 0
            offset += 9 + size
        self._buffer = data[offset:]


async def _measure(options: argparse.Namespace, pid: int | None) -> dict[str, Any]:
    host, _, port = options.url.removeprefix("http://").partition(":")

    async def connect(job: str) -> MemberClient:
        connection = await asyncio.get_running_loop().create_connection(
            lambda: MemberClient(job_key(job)), host, int(port)
        )
        return connection[1]

    names = [f"g{n}:{random.getrandbits(32):08x}" for n in range(options.members)]
    members = [await connect("bench") for _ in names]
    last_request_at, waits, size = 0.0, list[list[float]](), 0
    stop = asyncio.Event()

    async def send_heartbeats(name: str, member: MemberClient) -> None:
        await asyncio.sleep(random.random() * HEARTBEAT_INTERVAL_S)
        while not stop.is_set():
            await member.call(messages.HEARTBEAT, messages.HeartbeatRequest(replica_id=name))
            await asyncio.sleep(HEARTBEAT_INTERVAL_S)

    async def request_quorum(name: str, member: MemberClient, step: int, after_s: float) -> float:
        nonlocal last_request_at, size
        request = messages.QuorumRequest(requester=_member(name, step), packs=True)
        await asyncio.sleep(after_s)
        last_request_at = time.perf_counter()
        size = await member.call(messages.QUORUM, request)
        return time.perf_counter()

    heartbeats = [asyncio.create_task(send_heartbeats(*pair)) for pair in zip(names, members, strict=True)]
    await asyncio.sleep(2 * HEARTBEAT_INTERVAL_S)
    began, cpu = time.perf_counter(), _cpu_s(pid) if pid else 0.0
    while time.perf_counter() - began < options.seconds:
        start = time.perf_counter()
        offsets = [random.random() * (QUORUM_INTERVAL_S - 1) for _ in names]
        requests = (
            request_quorum(name, member, len(waits), s) for name, member, s in zip(names, members, offsets, strict=True)
        )
        response_times = await asyncio.gather(*requests)
        waits.append([t - last_request_at for t in response_times])
        await asyncio.sleep(max(0.0, QUORUM_INTERVAL_S - (time.perf_counter() - start)))
    busy = (_cpu_s(pid) - cpu) / (time.perf_counter() - began) if pid else None
    answer_kb = round(size / 1000)
    stop.set()
    await asyncio.gather(*heartbeats)

    small_job, small = {name: await connect("few") for name in "abc"}, list[float]()
    for name, member in small_job.items():
        await member.call(messages.HEARTBEAT, messages.HeartbeatRequest(replica_id=name))
    for step in range(300):
        start = time.perf_counter()
        await asyncio.gather(*(request_quorum(name, member, step, 0.0) for name, member in small_job.items()))
        small.append(time.perf_counter() - start)
    waits_ms = sorted(1000 * w for quorum_waits in waits for w in quorum_waits)
    rss = re.findall(r"VmRSS:\s+(\d+)", Path(f"/proc/{pid}/status").read_text()) if pid else None
    return {
        "members": options.members,
        "median_ms": round(statistics.median(waits_ms), 1),
        "p99_ms": round(waits_ms[int(0.99 * len(waits_ms))], 1),
        "slowest_ms": [round(1000 * max(w)) for w in waits],
        "small_ms": round(1000 * statistics.median(small), 2),
        "server": busy and round(busy, 3),
        "quorums": len(waits),
        "answer_kb": answer_kb,
        "rss_mb": rss and round(int(rss[0]) / 1024),
    }


if __name__ == "__main__":
    main()
