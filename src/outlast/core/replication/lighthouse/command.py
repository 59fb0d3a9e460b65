"""The `outlast lighthouse` command, which runs a lighthouse server until it is stopped. Imports no torch."""

import argparse
import asyncio
import os
import ssl
from collections.abc import Sequence
from pathlib import Path
from types import FrameType
from typing import Literal

from outlast.config import host_port, job_token
from outlast.core.network.keys import job_key
from outlast.core.replication.lighthouse.gateway import Gateway
from outlast.core.replication.lighthouse.persistence import StateStore
from outlast.core.replication.lighthouse.quorum import QuorumRules
from outlast.core.replication.lighthouse.server import LighthouseServer, ServerSettings
from outlast.errors import EXIT_OK, ConfigError, os_error_message
from outlast.utils.host.sockets import is_loopback
from outlast.utils.messages.cli_args import Parser
from outlast.utils.messages.log import STDERR, logger
from outlast.utils.processes.signals import handle_stop_signals

PORT = 29510


def lighthouse_command(args: Sequence[str], gateway: Gateway | None = None) -> int:
    """Run `outlast lighthouse` and return the exit code.

    Args:
        args: The command's arguments.
        gateway: The port for other hosts, if a launcher runs this lighthouse for them.

    Raises:
        ConfigError: The server can't be started.
    """
    options = _parser().parse_args([_dashed(word) for word in args])
    if (options.tls_cert is None) != (options.tls_key is None):
        raise ConfigError("--tls-cert and --tls-key must be given together")
    rules = QuorumRules(options.min_replicas, options.join_timeout_ms / 1000, options.heartbeat_timeout_ms / 1000)
    binds = tuple(options.bind or [("127.0.0.1", PORT)])
    tls = _tls(options.tls_cert, options.tls_key) if options.tls_cert else None
    only_key = _own_key() if options.private else ""
    settings = ServerSettings(binds, rules, options.require_token or options.private, tls, only_key, gateway)
    store = None if options.state == "none" else StateStore(Path(options.state or _state_file(binds[0][1])), _warn)
    return asyncio.run(_serve(LighthouseServer(settings, store, _log), store, options.http))


def _own_key() -> str:
    if not job_token():
        raise ConfigError("--private needs OUTLAST_TOKEN: set it to the secret of the job that may use this lighthouse")
    return job_key(job_token())


def _dashed(word: str) -> str:
    """Convert an option from torchft_lighthouse's spelling, with underscores, to dashes."""
    name, sign, value = word.partition("=")
    return name.replace("_", "-") + sign + value if word.startswith("--") else word


def _parser() -> argparse.ArgumentParser:
    parser = Parser(
        "outlast lighthouse",
        description="Run the server that decides which groups take part in each step, for outlast and torchft.",
        allow_abbrev=False,
    )

    def add(name: str, help: str, **options: object) -> None:
        parser.add_argument(name, help=help, **options)  # type: ignore[arg-type]

    text = f"address to listen on; can be repeated (default: 127.0.0.1:{PORT})"
    add("--bind", text, type=_address, metavar="HOST:PORT", action="append")
    add(
        "--min-replicas",
        "minimum number of groups in a quorum (default: 1)",
        type=_positive_int,
        default=1,
        metavar="N",
    )
    text = "how long a quorum waits for live groups that haven't asked to join it yet (default: 60000)"
    add("--join-timeout-ms", text, type=_positive_int, default=60_000, metavar="MS")
    text = "time without a heartbeat after which a group counts as dead (default: 5000)"
    add("--heartbeat-timeout-ms", text, type=_positive_int, default=5_000, metavar="MS")
    add("--quorum-tick-ms", "ignored; accepted for compatibility with torchft_lighthouse", metavar="MS")
    add("--require-token", "reject groups that were started without OUTLAST_TOKEN", action="store_true")
    add("--private", "admit only groups that have the same OUTLAST_TOKEN as this process", action="store_true")
    add("--tls-cert", "TLS certificate chain (PEM); groups must then use https://", type=Path, metavar="FILE")
    add("--tls-key", "private key (PEM) for --tls-cert", type=Path, metavar="FILE")
    text = "file that keeps state across restarts, or `none` (default: ~/.local/state/outlast/lighthouse-PORT.db)"
    add("--state", text, metavar="FILE")
    text = "address of the status page, /metrics and /healthz, or `none` (default: the next port, on 127.0.0.1)"
    add("--http", text, type=lambda text: text if text == "none" else _address(text), metavar="HOST:PORT")
    return parser


def _positive_int(text: str) -> int:
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"{text}: expected an integer, 1 or more")
    return int(text)


def _address(text: str) -> tuple[str, int]:
    host, _, port = text.rpartition(":")
    balanced = host.startswith("[") == host.endswith("]")
    if not host or not balanced or not port.isdecimal() or int(port) > 65535:
        raise argparse.ArgumentTypeError(f"{text}: expected HOST:PORT, such as 127.0.0.1:{PORT} or [::]:{PORT}")
    return host.removeprefix("[").removesuffix("]"), int(port)


def _tls(certificate: Path, key: Path) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.set_alpn_protocols(["h2"])
    try:
        context.load_cert_chain(certificate, key)
    except OSError as e:  # includes SSLError
        problem = (
            "the key doesn't match the certificate" if "KEY_VALUES_MISMATCH" in str(e) else "expected two PEM files"
        )
        if not isinstance(e, ssl.SSLError):
            problem = f"{e.strerror}; {problem}"
        raise ConfigError(f"--tls-cert {certificate}, --tls-key {key}: {problem}") from None
    return context


def _state_file(port: int) -> Path:
    base = os.environ.get("XDG_STATE_HOME") or Path.home() / ".local" / "state"
    return Path(base) / "outlast" / f"lighthouse-{port}.db"


def _log(text: str) -> None:
    logger.info("outlast lighthouse: %s", text, extra=STDERR)


def _warn(text: str) -> None:
    logger.warning("outlast lighthouse: %s", text, extra=STDERR)


async def _serve(
    server: LighthouseServer, store: StateStore | None, http: tuple[str, int] | Literal["none"] | None
) -> int:
    loop = asyncio.get_running_loop()
    stop = asyncio.Event()

    def request_stop(signum: int, frame: FrameType | None) -> None:
        if not loop.is_closed():
            loop.call_soon_threadsafe(stop.set)

    handle_stop_signals(request_stop)
    try:
        ports = await server.start()
        settings = server.settings
        for (host, _), port in zip(settings.binds, ports, strict=True):
            _log(f"listens on {'https' if settings.tls else 'http'}://{host_port(host, port)}")
            if not is_loopback(host) and not (settings.require_token and settings.tls):
                _warn(_exposure_warning(settings))
        if settings.gateway:
            _log(f"listens for other hosts on {settings.gateway.address.endpoint}")
        if http != "none":
            host, port = http or ("127.0.0.1", min(ports[0] + 1, 65535))
            from outlast.core.replication.lighthouse import status_http

            try:
                status_server = await status_http.serve(server, host, port)
            except OSError as e:
                raise ConfigError(
                    f"the status page can't listen on {host_port(host, port)}: {os_error_message(e)}; pass a "
                    "different --http, or --http none"
                ) from None
            _log(f"status on http://{host_port(host, status_server.sockets[0].getsockname()[1])}")
            if not is_loopback(host):
                _warn("the status page has neither TLS nor a token, and shows the members' addresses: keep it private")
        await stop.wait()
        _log("stopped as asked")
        return EXIT_OK
    finally:
        await server.stop()
        if store:
            store.close()


def _exposure_warning(settings: ServerSettings) -> str:
    if settings.tls:
        return (
            "anyone who can reach this port can disrupt jobs that have no OUTLAST_TOKEN; pass --require-token to "
            "reject such jobs"
        )
    extra_risk = "" if settings.require_token else " and disrupt jobs that have no OUTLAST_TOKEN"
    return (
        f"without TLS, anyone who can read this network's traffic can join any job{extra_risk}: keep the network "
        "private, or use --tls-cert"
    )
