"""Compare the upload and download of a checkpoint with rclone, on a link with latency and a limit per connection.

    python -m bench checkpoint_transfer [--gb 2] [--rtt-ms 50] [--flow-mbit 12] [--variants outlast rclone ...]

This needs root privileges, iproute2, and SeaweedFS's `weed` and `rclone` on the PATH; conda-forge has both.
The S3 server and the client run in network namespaces of their own. The variants are:

    outlast            `CheckpointStore.send` and `fetch`, which also hashes the files and syncs them to disk
    s3fs               the same without s3transfer
    rclone             `rclone copy`, with as many connections as outlast, and parts of the same size
    rclone-defaults    `rclone copy` without options

Prints one JSON line per variant and direction. Each measurement is a new process, and includes its start.

    seconds, mb_per_s    the duration, and the checkpoint's size divided by it
    speed_ratio          the speed relative to rclone
    cpu_s, peak_mb       the client's CPU time, and its peak resident memory
"""

import argparse
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from bench.common.netns import NamespaceError, configure, connect, inside, namespaces
from outlast.core.run_dir import checkpoint_files
from outlast.core.store.client.s3_transfer import CONNECTIONS
from outlast.utils.files.atomic_fs import staging_dir

VARIANTS = ("rclone", "rclone-defaults", "outlast", "s3fs")
PORT, STEP, FILE_MB = 8333, 1, 1000
KEY, SECRET = "bench", "bench-secret"

CLIENT = f"""
import sys
from pathlib import Path
variant, direction, directory = sys.argv[1:]
if variant == "s3fs":
    sys.modules["s3transfer"] = None
from outlast.core.store.checkpoint_store import CheckpointStore
store = CheckpointStore(f"s3://bucket/{{variant}}")
if direction == "upload":
    store.send(Path(directory), {STEP})
elif problems := store.fetch(directory, {STEP}, lambda metadata: None):
    sys.exit(problems[0])
"""


def write_checkpoint(run_dir: Path, num_mb: int) -> Path:
    """Write a checkpoint of random bytes, in files as large as a real one's, and return its directory."""
    with staging_dir(final := checkpoint_files.checkpoint_path(run_dir, STEP)) as directory:
        (directory / "state.json").write_text("{}")
        for number in range(num_mb):
            with (directory / f"shard-{number // FILE_MB}.safetensors").open("ab") as file:
                file.write(os.urandom(1_000_000))
        entries = {path.name: checkpoint_files.manifest_entry(path) for path in directory.iterdir()}
        checkpoint_files.install(directory, run_dir, STEP, entries)
    return final


def route_loopback(client: str, server: str, interface: str) -> None:
    """Make 127.0.0.1 in the client's namespace mean the server's, across their link."""
    for namespace in client, server:
        configure(f"{' '.join(inside(namespace))} tee /proc/sys/net/ipv4/conf/{interface}/route_localnet", "1")
    configure(f"ip -n {client} addr flush dev lo")
    configure(f"ip -n {client} route add 127.0.0.1 dev {interface}")


@contextmanager
def s3_server(namespace: str, directory: Path) -> Iterator[None]:
    """Context manager that runs SeaweedFS on a namespace's loopback interface."""
    options = f"-ip=127.0.0.1 -ip.bind=127.0.0.1 -master.telemetry=false -s3 -s3.port={PORT} -volume.max=50"
    ports = enumerate(("master", "volume", "filer"), 20_000 + os.getpid() % 5000 * 4)  # they name sockets in /tmp
    options += "".join(f" -{service}.port={port}" for port, service in ports)
    command = [*inside(namespace), "weed", "server", f"-dir={directory}", *options.split()]
    with (
        (directory / "weed.log").open("w") as log,
        subprocess.Popen(command, cwd=directory, stdout=log, stderr=log) as server,
    ):
        try:
            yield
        finally:
            server.kill()


def client_env() -> dict[str, str]:
    """Return the variables that point both clients at the server, and at nothing else."""
    rclone = {"TYPE": "s3", "PROVIDER": "SeaweedFS", "ENV_AUTH": "true", "ENDPOINT": f"http://127.0.0.1:{PORT}"}
    return {f"RCLONE_CONFIG_STORE_{key}": value for key, value in rclone.items()} | {
        "RCLONE_CONFIG": os.devnull,
        "AWS_ENDPOINT_URL": rclone["ENDPOINT"],
        "AWS_ACCESS_KEY_ID": KEY,
        "AWS_SECRET_ACCESS_KEY": SECRET,
        "AWS_DEFAULT_REGION": "us-east-1",
        "AWS_EC2_METADATA_DISABLED": "true",
        "AWS_CONFIG_FILE": os.devnull,
        "NO_PROXY": "127.0.0.1",
        "no_proxy": "127.0.0.1",
    }


def create_bucket(namespace: str) -> None:
    """Create the bucket, and wait until the server can store an object in it."""
    deadline = time.monotonic() + 120
    command = [*inside(namespace), "rclone", "rcat", "--retries=1", "--low-level-retries=1", "store:bucket/ready"]
    while (done := subprocess.run(command, input="ready", capture_output=True, text=True, timeout=120)).returncode:
        if time.monotonic() > deadline:
            sys.exit(f"checkpoint_transfer: the S3 server didn't start: {done.stderr.strip()}")
        time.sleep(1)


def command_of(variant: str, direction: str, directory: Path, num_files: int) -> list[str]:
    """Return the command that uploads a directory, or downloads into it."""
    if not variant.startswith("rclone"):
        return [sys.executable, "-c", CLIENT, variant, direction, str(directory)]
    transfers = min(num_files, 4)
    streams = CONNECTIONS // transfers
    options = f"--transfers={transfers} --s3-upload-concurrency={streams} --multi-thread-streams={streams} "
    options += "--s3-chunk-size=8M --multi-thread-chunk-size=8M --s3-upload-cutoff=8M --multi-thread-cutoff=8M"
    options += " --s3-disable-checksum"  # a checkpoint has its hashes already
    ends = [str(directory), f"store:bucket/{variant}"]
    return ["rclone", "copy", *options.split() * (variant == "rclone"), *ends[:: 1 if direction == "upload" else -1]]


def measure(command: list[str]) -> dict[str, float]:
    """Run a command, and return its duration, CPU time and peak memory."""
    started = time.monotonic()
    with subprocess.Popen(command) as child:
        try:
            _, status, usage = os.wait4(child.pid, 0)
        finally:
            child.kill()
    if status:
        sys.exit("checkpoint_transfer: a transfer failed; see its output above")
    return {
        "seconds": round(time.monotonic() - started, 1),
        "cpu_s": round(usage.ru_utime + usage.ru_stime, 1),
        "peak_mb": round(usage.ru_maxrss * 1024 / 1e6),
    }


def compare(args: argparse.Namespace, scratch: Path, namespace: str) -> None:
    """Measure each variant in both directions, and print the results."""
    num_mb, rclone_s = round(args.gb * 1000), dict[str, float]()
    source, target = write_checkpoint(scratch / "run", num_mb), scratch / "downloaded"
    for variant in (name for name in VARIANTS if name in args.variants):
        for direction, directory in ("upload", source), ("download", target):
            result = measure([*inside(namespace), *command_of(variant, direction, directory, -(-num_mb // FILE_MB))])
            result["mb_per_s"] = round(num_mb / result["seconds"], 2)
            if variant == "rclone":
                rclone_s[direction] = result["seconds"]
            if direction in rclone_s:
                result["speed_ratio"] = round(rclone_s[direction] / result["seconds"], 2)
            link = {key: getattr(args, key) for key in ("gb", "mbit", "flow_mbit", "rtt_ms")}
            print(json.dumps({"variant": variant, "direction": direction, **result, **link}), flush=True)
        shutil.rmtree(target)


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--variants", nargs="+", choices=VARIANTS, default=VARIANTS, help="ratios need rclone")
    parser.add_argument("--gb", type=float, default=2.0, help="the size of the checkpoint")
    parser.add_argument("--mbit", type=int, default=1000, help="the link's rate in each direction, in Mbit/s")
    parser.add_argument("--flow-mbit", type=int, default=12, help="the limit for each TCP connection; 0 for none")
    parser.add_argument("--rtt-ms", type=float, default=50.0, help="the link's round-trip time")
    args = parser.parse_args()
    if args.gb < 0.001 or args.mbit <= 0 or min(args.flow_mbit, args.rtt_ms) < 0:
        parser.error("a size, rate or time is too small: expected positive values, and at least 0.001 for --gb")
    if missing := [program for program in ("weed", "rclone") if not shutil.which(program)]:
        parser.error(f"{missing[0]} isn't on the PATH: install seaweedfs and rclone, for example from conda-forge")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that the namespaces are removed
    try:
        with namespaces(2) as (client, server), tempfile.TemporaryDirectory(prefix="outlast-store-") as scratch:
            interface, _ = connect(client, server, args.mbit, rtt_s=args.rtt_ms / 1e3, flow_mbit=args.flow_mbit)
            route_loopback(client, server, interface)
            os.environ.update(client_env())  # the server takes its credentials from there too
            with s3_server(server, Path(scratch)):
                create_bucket(client)
                compare(args, Path(scratch), client)
    except NamespaceError as e:
        sys.exit(f"checkpoint_transfer: {e}")


if __name__ == "__main__":
    main()
