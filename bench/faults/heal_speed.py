"""Measure how fast a group heals 400 MB of state from its peers' memory, and how much that slows the peers.

    python -m bench heal_speed [--size-mb 400] [--repeat 7] [--link-mbit 800] [--kills 6] [--unit-ms 50] [--folder DIR]

Prints one JSON line:

    plain_s     median time to copy as many bytes over a plain loopback socket and hash them in the same chunks
    heal_s      median time of a heal's transfer from one donor, including verification; interleaved with the above
    ratio       plain_s / heal_s
    links       encrypted MB/s by number of donors, each behind its own rate-limited link; null without root privileges
    busy_link   the same from one donor whose main thread runs pure Python, and so holds the GIL for 5 ms at a time
    step        the peers' median step time during heals, relative to their median at other times

`step` comes from an `outlast launch` run with three groups, one of which is killed repeatedly. Its microbatches sleep
for a fixed time and almost all of its state is an untrained buffer, so the result doesn't depend on compute speed.
"""

import argparse
import json
import os
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import numpy as np
import torch
import xxhash

from bench.common.netns import NamespaceError, connect, inside, namespaces
from bench.common.workloads import tiny_settings
from outlast.core.events import read_events
from outlast.core.network.addresses import Endpoint
from outlast.core.network.connections import Dialer
from outlast.core.network.keys import JobKey
from outlast.core.replication.transfer.client import fetch
from outlast.core.replication.transfer.server import CHUNK, PayloadServer, pack
from outlast.core.replication.transport.rank_network import Peer, RankNetwork
from outlast.trainer import Trainer

TOKEN, NAME, TENSORS = "t", "state/1/x", 40


class LargeStateTrainer(Trainer):
    """A trainer whose state includes a buffer of `BENCH_HEAL_MB` megabytes."""

    def init_weights(self) -> None:
        super().init_weights()
        self.model.register_buffer("ballast", torch.ones(int(os.environ["BENCH_HEAL_MB"]) * 250_000))


def make_state(size_mb: int) -> dict[str, torch.Tensor]:
    """Return a state dict of about `size_mb` megabytes."""
    return {f"{i:02}": torch.full((size_mb * 250_000 // TENSORS,), float(i)) for i in range(TENSORS)}


def serve(host: str, size_mb: int, is_busy: bool) -> None:
    """Act as a donor: print the addresses, and serve the state until killed. A busy one runs Python meanwhile."""
    sock = socket.create_server((host, 0))
    endpoint = Endpoint(sock.getsockname())
    server = PayloadServer(RankNetwork(sock, endpoint, str(endpoint), 0, JobKey.from_token(TOKEN)), 10.0)
    payload = server.payloads[NAME] = pack(NAME, make_state(size_mb), {})
    plain = socket.create_server((host, 0))
    print(endpoint, plain.getsockname()[1], flush=True)
    while is_busy:
        pass
    while True:
        connection, _ = plain.accept()
        connection.sendall(payload.body)
        connection.close()


def take(size_mb: int, addresses: Sequence[str], plain: int) -> None:
    """Act as a receiver: for each line on stdin, fetch the state and print the time taken.

    If `plain` is a port, first time a plain socket copy from that port.
    """
    size = size_mb * 1_000_000 // TENSORS // 4 * 4 * TENSORS
    donors = [Peer(address, 0, Endpoint.parse(address), Dialer(JobKey.from_token(TOKEN))) for address in addresses]
    for _ in sys.stdin:
        times = []
        if plain:
            started = time.perf_counter()
            body, offset = np.empty(size, np.uint8).data, 0
            with socket.create_connection((addresses[0].split(":")[0], plain)) as connection:
                while count := connection.recv_into(body[offset:]) if offset < size else 0:
                    offset += count
            assert [xxhash.xxh3_128_hexdigest(body[i : i + CHUNK]) for i in range(0, offset, CHUNK)]
            times.append(time.perf_counter() - started)
            del body
        started = time.perf_counter()
        fetch(donors, NAME, io_s=10.0, stall_s=60.0)
        times.append(time.perf_counter() - started)
        print(json.dumps(times), flush=True)


@contextmanager
def run_self(size_mb: int, *args: str, namespace: str = "") -> Iterator[subprocess.Popen[str]]:
    """Context manager that runs this script as a subprocess, optionally in a network namespace."""
    command = inside(namespace) if namespace else []
    command += [sys.executable, __file__, "--size-mb", str(size_mb), *args]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as child:
        try:
            yield child
        finally:
            child.kill()


def read_line(child: subprocess.Popen[str], trigger: bool = False) -> str:
    """Return the subprocess's next output line. With `trigger`, first ask it for a measurement."""
    if trigger and child.stdin:
        child.stdin.write("\n")
        child.stdin.flush()
    assert child.stdout
    return child.stdout.readline()


def measure_loopback(size_mb: int, repeat: int) -> dict[str, float]:
    """Time a heal from one donor, interleaved with a plain socket copy."""
    with run_self(size_mb, "--serve", "127.0.0.1") as donor:
        address, plain = read_line(donor).split()
        with run_self(size_mb, "--take", address, "--plain", plain) as reader:
            read_line(reader, trigger=True)  # discard the first measurement, which touches cold memory
            times = [json.loads(read_line(reader, trigger=True)) for _ in range(repeat)]
    plain_s, heal_s = (statistics.median(column) for column in zip(*times, strict=True))
    return {"plain_s": plain_s, "heal_s": heal_s, "ratio": plain_s / heal_s}


def measure_links(size_mb: int, mbit: int, max_donors: int = 3, flags: Sequence[str] = ()) -> dict[int, float] | None:
    """Return the heal rate in MB/s by number of donors, each in a network namespace with its own link."""
    with ExitStack() as cleanup:
        try:
            receiver, *hosts = cleanup.enter_context(namespaces(1 + max_donors))
            links = [connect(receiver, name, mbit, number)[1] for number, name in enumerate(hosts)]
        except NamespaceError as e:
            print(f"heal_speed: skipping the rate-limited links: {e}", file=sys.stderr)
            return None
        served = [
            run_self(size_mb, "--serve", ip, *flags, namespace=name) for name, (_, ip) in zip(hosts, links, strict=True)
        ]
        addresses = [read_line(cleanup.enter_context(donor)).split()[0] for donor in served]
        speeds = dict[int, float]()
        for count in range(1, max_donors + 1):
            with run_self(size_mb, "--take", *addresses[:count], namespace=receiver) as reader:
                speeds[count] = round(size_mb / json.loads(read_line(reader, trigger=True))[0], 1)
        return speeds


def measure_training(size_mb: int, kills: int, unit_ms: float, directory: Path) -> dict[str, Any]:
    """Measure how much heals slow down the groups that are training."""
    units, groups, period_s, run_dir = 12, 3, 6.0, directory / "run"
    steps = round((kills + 1) * period_s / (units / groups * unit_ms / 1000))
    settings = tiny_settings(directory, steps, units, unit_ms) | {
        "checkpoint.enable": "false",
        "metrics.digest_every": 0,
        "trainer": "bench.faults.heal_speed:LargeStateTrainer",
        "groups": groups,
        "run_dir": run_dir,
        "chaos": f"kill g2 every {period_s}s times {kills}",
    }
    command = [sys.executable, "-m", "outlast.cli", "launch", *(f"--{k}={v}" for k, v in settings.items())]
    env = os.environ | {"BENCH_HEAL_MB": str(size_mb)}
    subprocess.run(command, env=env, stdout=sys.stderr, check=True)
    return step_slowdown(read_events(run_dir))


def step_slowdown(events: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Compare the surviving groups' step time during heals with their step time at other times."""
    heals = [(e["t"] - e["seconds"], e["t"]) for e in events if e["kind"] == "heal"]
    deaths = [e["t"] for e in events if e["kind"] == "died"]
    retried = {e["step"] for e in events if e["kind"] == "retry"}
    groups = max(len(e["by"]) for e in events if e["kind"] == "commit") - 1  # the number of survivors
    during, others = list[float](), list[float]()
    for commit in (e for e in events if e["kind"] == "commit" and e["group"] == 0 and e["step"] > 1):
        began, ended = commit["t"] - commit["seconds"], commit["t"]
        if commit["step"] in retried or len(commit["by"]) != groups or any(began < death < ended for death in deaths):
            continue  # recovery_time.py measures the cost of the failure itself
        (during if any(began < end and start < ended for start, end in heals) else others).append(commit["seconds"])
    step = statistics.median(during) / statistics.median(others)
    return {"step": step, "steps_during_heals": len(during), "heals": len(heals)}


def main() -> None:
    """Run the benchmark, or act as one of its donor or receiver subprocesses."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--size-mb", type=int, default=400, help="size of the state")
    parser.add_argument("--repeat", type=int, default=7, help="number of loopback measurements")
    parser.add_argument("--link-mbit", type=int, default=800, help="bandwidth of each donor's link")
    parser.add_argument("--kills", type=int, default=6, help="number of kills in the training run")
    parser.add_argument("--unit-ms", type=float, default=50.0, help="duration of each microbatch")
    parser.add_argument("--folder", type=Path, help="keep the corpus and run here (default: a temporary directory)")
    parser.add_argument("--serve", help=argparse.SUPPRESS)
    parser.add_argument("--busy", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument("--take", nargs="+", help=argparse.SUPPRESS)
    parser.add_argument("--plain", type=int, default=0, help=argparse.SUPPRESS)
    args = parser.parse_args()
    torch.set_num_threads(1)
    if args.serve:
        serve(args.serve, args.size_mb, args.busy)
    elif args.take:
        take(args.size_mb, args.take, args.plain)
    else:
        result: dict[str, Any] = {"size_mb": args.size_mb} | measure_loopback(args.size_mb, args.repeat)
        result["links"] = measure_links(args.size_mb, args.link_mbit)
        result["busy_link"] = measure_links(args.size_mb, args.link_mbit, 1, ["--busy"])
        with tempfile.TemporaryDirectory(prefix="outlast-heal-") as scratch:
            directory = args.folder or Path(scratch)
            directory.mkdir(parents=True, exist_ok=True)
            result |= measure_training(args.size_mb, args.kills, args.unit_ms, directory)
        print(json.dumps({k: round(v, 3) if isinstance(v, float) else v for k, v in result.items()}))


if __name__ == "__main__":
    main()
