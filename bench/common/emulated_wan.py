"""A small internet in network namespaces, for `internet.py` and the tests. Needs root, iproute2, nftables and openssl.

A hub runs the lighthouse, with TLS and a token, and an S3 server. Each site has one rate-limited link to the hub, no
route to any other site, and a firewall that drops every connection that the site didn't open itself.
"""

import json
import os
import secrets
import shlex
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from bench.common.netns import configure, connect, inside, namespaces
from outlast.core.events import read_events
from outlast.utils.processes.parent_death import die_with_parent

HUB, S3_PORT = "10.77.255.1", 9000
LIGHTHOUSE, BUCKET = f"https://{HUB}:29510", "s3://bucket/mine"
MOTO = f"{shlex.quote(sys.executable)} -m moto.server -H {HUB} -p {S3_PORT}"
OUTLAST = (sys.executable, "-m", "outlast.cli")
TIMEOUT_S = 400.0

_OUTBOUND_ONLY = (
    "add table inet site",
    "add counter inet site unsolicited",
    "add chain inet site input { type filter hook input priority 0 ; policy drop ; }",
    "add rule inet site input iif lo accept",
    "add rule inet site input ct state established,related accept",
    "add rule inet site input tcp flags & (syn|ack) == syn counter name unsolicited",
)


class Internet:
    """The hub and the sites, numbered from 0. Use `internet` to create them.

    Args:
        directory: Receives each process's output, and a working directory per site.
        names: The namespaces of the hub and then of the sites.
        cleanup: Ends the processes.
    """

    def __init__(self, directory: Path, names: Sequence[str], cleanup: ExitStack) -> None:
        self.directory, self.hub, self.sites, self._cleanup = directory, names[0], names[1:], cleanup
        self._env = {name: value for name, value in os.environ.items() if not name.startswith(("AWS_", "GLOO_"))} | {
            "AWS_ENDPOINT_URL": f"http://{HUB}:{S3_PORT}",
            "AWS_ACCESS_KEY_ID": "dummy",
            "AWS_SECRET_ACCESS_KEY": "dummy",
            "AWS_DEFAULT_REGION": "us-east-1",
            "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_CONFIG_FILE": os.devnull,
            "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
            "NO_PROXY": HUB,
            "no_proxy": HUB,
            "OUTLAST_TOKEN": secrets.token_hex(16),
            "OUTLAST_LIGHTHOUSE_CA": str(directory / "lighthouse.pem"),
        }

    def start_servers(self, s3_command: str) -> None:
        """Start the lighthouse and the S3 server, and create the bucket."""
        certificate, key = self.directory / "lighthouse.pem", self.directory / "lighthouse.key"
        request = (
            "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 2 -subj /CN=lighthouse"
        )
        self.run(
            self.hub, *request.split(), f"-addext=subjectAltName=IP:{HUB}", f"-keyout={key}", f"-out={certificate}"
        )
        flags = [f"--bind={HUB}:29510", f"--tls-cert={certificate}", f"--tls-key={key}", "--private", "--state=none"]
        # In a PID namespace of its own, the lighthouse can't tell from /proc that a silent group is alive.
        isolated = ["unshare", "--pid", "--mount-proc", "--kill-child"]
        self.start("lighthouse", self.hub, *isolated, *OUTLAST, "lighthouse", *flags, "--join-timeout-ms=2400000")
        self.start("s3", self.hub, *shlex.split(s3_command))
        wait_until(lambda: f"{HUB}:{S3_PORT}" in self.listeners(self.hub), "the S3 server listens")
        self._s3("fs.mkdir('bucket')")

    def launch(self, site: int, *args: str) -> subprocess.Popen[bytes]:
        """Run `outlast launch` at a site, with the lighthouse's address and the bucket."""
        command = [*OUTLAST, "launch", "--lighthouse", LIGHTHOUSE, "--bucket", BUCKET, *args]
        return self.start(f"site{site}", self.sites[site], *command)

    def run_dir(self, site: int) -> Path:
        """Return a site's run directory."""
        return self.directory / f"site{site}" / "runs" / "bucket-mine"

    def output(self, site: int) -> str:
        """Return what a site's launchers have printed."""
        return (self.directory / f"site{site}.out").read_text(errors="replace")

    def events(self, site: int, kind: str) -> list[dict[str, Any]]:
        """Return a site's events of one kind."""
        run_dir = self.run_dir(site)
        return [e for e in read_events(run_dir) if e["kind"] == kind] if (run_dir / "events").exists() else []

    def objects(self) -> dict[str, int]:
        """Return the size of each object of the run, by its name within `BUCKET`."""
        found = self._s3(f"print(json.dumps({{k: v['size'] for k, v in fs.find('{BUCKET}', detail=True).items()}}))")
        return {name.split("/", 2)[2]: size for name, size in json.loads(found).items()}

    def listeners(self, namespace: str) -> list[str]:
        """Return the addresses and ports on which a namespace accepts TCP connections or UDP datagrams."""
        return [line.split()[4] for line in configure(f"ip netns exec {namespace} ss -Hltun").splitlines()]

    def unsolicited(self, site: int) -> int:
        """Return how many attempts to connect to a site its firewall has dropped."""
        listing = json.loads(configure(f"ip netns exec {self.sites[site]} nft -j list counter inet site unsolicited"))
        return listing["nftables"][-1]["counter"]["packets"]

    def traffic(self, site: int) -> tuple[int, int]:
        """Return the bytes that a site has sent and received, as its kernel counts them."""
        stats = json.loads(configure(f"ip -n {self.sites[site]} -json -stats link show link{site}"))[0]["stats64"]
        return stats["tx"]["bytes"], stats["rx"]["bytes"]

    @contextmanager
    def blocked(self, rule: str) -> Iterator[None]:
        """Context manager within which the hub applies an nftables rule to incoming packets."""
        nft = f"ip netns exec {self.hub} nft"
        configure(f"{nft} add table inet outage")
        configure(f"{nft} add chain inet outage input {{ type filter hook input priority 0 ; }}")
        configure(f"{nft} add rule inet outage input {rule}")
        try:
            yield
        finally:
            configure(f"{nft} delete table inet outage")

    def start(self, name: str, namespace: str, *command: str) -> subprocess.Popen[bytes]:
        """Start a command in a namespace, with `name` as its working directory and `name`.out for its output."""
        cwd, parent = self.directory / name, os.getpid()
        cwd.mkdir(exist_ok=True)
        with (self.directory / f"{name}.out").open("ab") as out:
            process = subprocess.Popen(
                [*inside(namespace), *command],
                cwd=cwd,
                env=self._env | {"OUTLAST_CACHE": str(cwd / "cache")},
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=subprocess.STDOUT,
                preexec_fn=lambda: die_with_parent(parent),
            )
        self._cleanup.callback(process.wait)
        self._cleanup.callback(process.kill)
        return process

    def run(self, namespace: str, *command: str, check: bool = True) -> subprocess.CompletedProcess[str]:
        """Run a command in a namespace until it exits."""
        env = self._env | {"OUTLAST_CACHE": str(self.directory / "cache")}
        done = subprocess.run(
            [*inside(namespace), *command], env=env, capture_output=True, text=True, timeout=TIMEOUT_S
        )
        if check and done.returncode:
            raise RuntimeError(f"`{shlex.join(command)}` failed:\n{done.stdout}{done.stderr}")
        return done

    def _s3(self, code: str) -> str:
        return self.run(self.hub, sys.executable, "-c", f"import json, s3fs; fs = s3fs.S3FileSystem(); {code}").stdout


@contextmanager
def internet(directory: Path, num_sites: int = 3, mbit: int = 10, s3_command: str = MOTO) -> Iterator[Internet]:
    """Context manager for a hub with running servers, and sites that train nothing yet.

    Args:
        directory: An empty directory.
        num_sites: The number of sites.
        mbit: The rate of each site's link, in each direction.
        s3_command: Starts an S3 server on `HUB` and `S3_PORT`, which accepts the access key and secret `dummy`.

    Raises:
        NamespaceError: The namespaces can't be created here.
    """
    with namespaces(num_sites + 1) as names, ExitStack() as cleanup:
        configure(f"ip -n {names[0]} addr add {HUB}/32 dev lo")
        for number, site in enumerate(names[1:]):
            _, (gateway, _) = connect(names[0], site, mbit, number, burst_kb=16)
            configure(f"ip -n {site} route add {HUB} via {gateway}")
            for rule in _OUTBOUND_ONLY:
                configure(f"ip netns exec {site} nft {rule}")
        net = Internet(directory, names, cleanup)
        net.start_servers(s3_command)
        yield net


def wait_until(condition: Callable[[], object], what: str) -> None:
    """Wait until a condition holds.

    Raises:
        TimeoutError: It doesn't within `TIMEOUT_S`.
    """
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"timed out after {TIMEOUT_S:g} s waiting until {what}")
        time.sleep(0.25)
