"""A gRPC client for outlast's and torchft's lighthouse. Imports no torch.

torchft's own client can't be interrupted, and supports neither jobs, TLS nor departure notifications.
"""

import os
import re
import threading
import zlib
from collections.abc import Callable, Collection, Iterator
from typing import Any

os.environ.setdefault("GRPC_VERBOSITY", "NONE")  # gRPC would log every broken connection; callers report them
import grpc

from outlast.config import host_and_port, host_port, lighthouse_ca
from outlast.core.network.keys import job_key
from outlast.core.replication.lighthouse import messages
from outlast.errors import ConfigError, UserError
from outlast.utils.processes.process_state import pid_namespace_id

KEEPALIVE_MS, KEEPALIVE_TIMEOUT_MS = 6_000, 8_000
"""Keepalive for long calls: a silent host is pinged after the first interval and dropped after the second.

Together they stay below 15 s. The timeout is generous because on a slow link the reply queues behind an all-reduce.
Idle connections are pinged too, so that a NAT gateway doesn't forget them during a round.
"""
CONNECT_MS, TLS_CONNECT_MS = 2_000, 10_000
"""The time limit for one attempt to connect. TLS needs three round trips, which a saturated uplink makes slow."""
POLL_S = 0.05
"""How often a pending call checks for cancellation."""
EMPTY_NAME_ERROR = "replica_id has 0 characters"
"""The error with which outlast's lighthouse rejects an empty member name."""
SOCKET_CLOSED = "Socket closed"
"""gRPC's error when the other end closes the connection."""
FATAL_ERRORS = {
    "another OUTLAST_TOKEN": "it is private, and has another token; set OUTLAST_TOKEN to the lighthouse's",
    "OUTLAST_TOKEN": "a token is required; set OUTLAST_TOKEN to the same value on all groups of the job",
    "certificate has expired": "the server's TLS certificate has expired; renew it and restart the lighthouse",
    "CERTIFICATE_VERIFY_FAILED": "the server's TLS certificate isn't signed by a trusted authority; set "
    "OUTLAST_LIGHTHOUSE_CA to the signer's PEM file",
    "Hostname Verification": "the server's TLS certificate doesn't match this address; expected the address in the "
    "certificate's subjectAltName, such as IP:10.0.0.1 or DNS:name",
    "WRONG_VERSION_NUMBER": "the server doesn't use TLS; use http://, or start it with --tls-cert and --tls-key",
    "http1.x server": "the server on that port isn't a lighthouse; use the port of the lighthouse's --bind option",
}
"""Maps a substring of a gRPC error that retrying can't fix to an explanation and a remedy."""
FATAL_ERRORS["is not in peer certificate"] = FATAL_ERRORS["Hostname Verification"]  # the wording of older grpcio


class LighthouseError(RuntimeError):
    """A call to the lighthouse got no reply or was rejected."""


class UnknownCallError(LighthouseError):
    """The lighthouse doesn't implement one of outlast's extra gRPC methods, so it must be torchft's lighthouse."""


class LighthouseClient:
    """A thread-safe connection to a lighthouse that reconnects automatically.

    Args:
        address: `http://host:port`, or `https://host:port` for TLS; see `lighthouse_ca`.
        token: The job's token, if it has one.
    """

    def __init__(self, address: str, token: str = "") -> None:
        self._address = address
        target = host_port(*host_and_port(address))
        has_tls = address.startswith("https://")
        options = [
            ("grpc.enable_http_proxy", 0),
            ("grpc.use_local_subchannel_pool", 1),
            ("grpc.initial_reconnect_backoff_ms", 100),
            ("grpc.min_reconnect_backoff_ms", TLS_CONNECT_MS if has_tls else CONNECT_MS),
            ("grpc.max_reconnect_backoff_ms", 200),  # reconnect quickly to a restarted lighthouse
            ("grpc.keepalive_time_ms", KEEPALIVE_MS),
            ("grpc.keepalive_permit_without_calls", 1),
            ("grpc.keepalive_timeout_ms", KEEPALIVE_TIMEOUT_MS),
            ("grpc.http2.ping_timeout_ms", KEEPALIVE_TIMEOUT_MS),
            ("grpc.http2.max_pings_without_data", 0),  # unlimited; by default gRPC stops after two pings
            ("grpc.max_receive_message_length", 256 << 20),
            ("grpc.max_send_message_length", 4 << 20),
        ]
        if has_tls:
            self._channel = grpc.secure_channel(target, grpc.ssl_channel_credentials(lighthouse_ca()), options)
        else:
            self._channel = grpc.insecure_channel(target, options)
        self.remembers = False
        """Whether the lighthouse, according to its last reply, remembers the last quorum's groups across a restart."""
        self._metadata = ((messages.JOB, job_key(token)),) if token else ()

    def check(self, timeout_s: float) -> None:
        """Check that a lighthouse (outlast's or torchft's) is reachable and accepts this job, without side effects.

        Raises:
            ConfigError: The connection can't work as configured.
            LighthouseError: The lighthouse doesn't respond at the moment.
        """
        try:
            self.leave("", "", gone=False, timeout_s=timeout_s)
        except UnknownCallError:
            pass
        except LighthouseError as e:
            if EMPTY_NAME_ERROR in str(e):
                return
            if remedy := next((remedy for pattern, remedy in FATAL_ERRORS.items() if pattern in str(e)), ""):
                raise ConfigError(f"the lighthouse at {self._address}: {remedy}") from None
            if SOCKET_CLOSED in str(e) and not self._address.startswith("https://"):
                raise LighthouseError(f"{e}; if that lighthouse uses TLS, use https://") from None
            raise

    def heartbeat(self, name: str, timeout_s: float) -> None:
        """Report to the lighthouse that the replica group `name` is alive and making progress.

        Raises:
            LighthouseError: The call failed.
        """
        self._call(
            messages.HEARTBEAT, messages.HeartbeatRequest(replica_id=name), messages.HeartbeatResponse, timeout_s
        )

    def quorum(self, member: Any, timeout_s: float, cancelled: Callable[[], bool] = lambda: False) -> Any:
        """Ask the lighthouse to include this replica group in the next quorum, and wait until that quorum forms.

        Args:
            member: A `messages.QuorumMember`.
            timeout_s: The maximum wait.
            cancelled: Polled during the wait. The request is cancelled once it returns true.

        Returns:
            A `messages.Quorum`.

        Raises:
            LighthouseError: The call failed or was cancelled.
            UserError: The request or the reply is too large, so retrying can't help.
        """
        request = messages.QuorumRequest(requester=member, packs=True)
        response = self._call(messages.QUORUM, request, messages.QuorumResponse, timeout_s, cancelled)
        if response.packed:
            response = messages.QuorumResponse.FromString(zlib.decompress(response.packed))
        self.remembers = response.remembers
        return response.quorum

    def leave(self, name: str, reason: str, gone: bool, timeout_s: float) -> bool:
        """Ask the lighthouse not to wait for a group: permanently if `gone` is set, else until its next heartbeat.

        Returns:
            Whether another live member has the job's newest state, so that the state isn't lost with this one.

        Raises:
            UnknownCallError: This lighthouse only detects departures by heartbeat timeout.
            LighthouseError: The call failed.
        """
        request = messages.LeaveRequest(replica_id=name, reason=reason, gone=gone)
        return self._call(messages.LEAVE, request, messages.LeaveResponse, timeout_s).others

    def has_live_peers(self, name: str, timeout_s: float) -> bool:
        """Return whether another live member has the job's newest state. See `_query` for when to call this."""
        return self._query(name, timeout_s).others

    def highest_step(self, name: str, timeout_s: float) -> int:
        """Return the highest step that the job's quorums have reached. See `_query` for when to call this."""
        return self._query(name, timeout_s).highest_step

    def _query(self, name: str, timeout_s: float) -> Any:
        """Return what the lighthouse knows of a member's job, before the member's first heartbeat or after its last.

        The lighthouse reports that in its reply to a departure, which changes nothing for a member that isn't alive.

        Raises:
            UnknownCallError: This lighthouse lacks the call.
            LighthouseError: The call failed.
        """
        request = messages.LeaveRequest(replica_id=name, reason="starting")
        return self._call(messages.LEAVE, request, messages.LeaveResponse, timeout_s)

    def report_overdue(self, name: str, reason: str, timeout_s: float) -> tuple[int | None, bool]:
        """Report that a group is late, so that the lighthouse doesn't wait for it until its next heartbeat.

        Returns:
            The step of its most advanced live peer, or None if there is none, and whether any of its ranks compiles.

        Raises:
            UnknownCallError: This lighthouse doesn't report on peers.
            LighthouseError: The call failed.
        """
        request = messages.LeaveRequest(replica_id=name, reason=reason)
        response = self._call(messages.LEAVE, request, messages.LeaveResponse, timeout_s)
        return response.peer_step if response.peer_alive else None, response.compiling

    def attend(self, name: str, probe: str, peers: Collection[str] = ()) -> Iterator[tuple[str, str, bool, int]]:
        """Yield `(name, reason, has exited, time of the preceding quorum in ns)` whenever a group leaves the job.

        The stream stays open for the lifetime of this process, so that the lighthouse notices when the process dies.

        Args:
            name: This member's name.
            probe: The `Endpoint` on which this process listens. If the stream breaks and the port is closed, the
                lighthouse considers the process dead until it calls this or `quorum` again.
            peers: The other members of the last quorum, which may have come from another lighthouse. Those that this
                one doesn't know count as having left.

        Raises:
            UnknownCallError: This lighthouse only detects deaths by heartbeat timeout.
            LighthouseError: The connection was lost; call again.
        """
        call = self._channel.unary_stream(
            messages.ATTEND, messages.AttendRequest.SerializeToString, messages.Departure.FromString
        )
        request = messages.AttendRequest(
            replica_id=name, probe=probe, machine=pid_namespace_id(), pid=os.getpid(), peers=peers
        )
        try:
            for departure in call(request, metadata=self._metadata):
                yield departure.replica_id, departure.reason, departure.gone, departure.after
        except grpc.RpcError as e:
            raise _error(e) from None
        raise LighthouseError("the lighthouse closed the connection")

    def vouch(self, name: str, members: Collection[str], timeout_s: float) -> None:
        """Report the groups `members` as alive, because their data is arriving and may be delaying their heartbeats.

        Raises:
            UnknownCallError: This lighthouse relies on heartbeats alone.
            LighthouseError: The call failed.
        """
        self._call(
            messages.VOUCH, messages.VouchRequest(replica_id=name, members=members), messages.VouchResponse, timeout_s
        )

    def wait_reason(self, name: str, timeout_s: float) -> str:
        """Return why a member has no quorum yet and which members are missing, or "" if it has no pending request.

        Raises:
            UnknownCallError: This lighthouse doesn't report the reason.
            LighthouseError: The call failed.
        """
        return self._call(
            messages.WAITS, messages.WaitsRequest(replica_id=name), messages.WaitsResponse, timeout_s
        ).text

    def echo(self, timeout_s: float, cancelled: Callable[[], bool]) -> None:
        """Check that packets of full size reach the lighthouse and return. The arguments are as for `quorum`.

        Raises:
            UnknownCallError: This lighthouse lacks the call.
            LighthouseError: The call failed or was cancelled.
        """
        request = messages.Echo(padding=bytes(messages.ECHO_BYTES))
        self._call(messages.ECHO, request, messages.Echo, timeout_s, cancelled)

    def reserve_ids(self, launch: str, previous: int, timeout_s: float) -> int:
        """Reserve a block of replica IDs for a launcher, and return the first. Idempotent.

        Args:
            launch: A unique name for the launcher.
            previous: The ID that the launcher was given before, or -1.
            timeout_s: The maximum wait.

        Raises:
            UnknownCallError: This lighthouse doesn't assign IDs.
            LighthouseError: The call failed, or the lighthouse doesn't know the live members yet.
        """
        request = messages.NumberRequest(launch=launch, had=previous)
        return int(self._call(messages.NUMBER, request, messages.NumberResponse, timeout_s).first)

    def close(self) -> None:
        """Close the connection, ending all calls."""
        self._channel.close()

    def _call(
        self, path: str, request: Any, response_type: Any, timeout_s: float, cancelled: Callable[[], bool] | None = None
    ) -> Any:
        method = self._channel.unary_unary(path, type(request).SerializeToString, response_type.FromString)
        if cancelled is None:
            try:
                return method(request, timeout=timeout_s, metadata=self._metadata)
            except grpc.RpcError as e:
                raise _error(e) from None
        call = method.future(request, timeout=timeout_s, metadata=self._metadata)
        done = threading.Event()
        call.add_done_callback(lambda _: done.set())
        while not done.wait(POLL_S):
            if cancelled():
                call.cancel()
                raise LighthouseError("the request to the lighthouse was cancelled")
        if error := call.exception():
            raise _error(error)
        return call.result()


def _error(error: Any) -> Exception:
    code = error.code()
    details = error.details() or ""
    if code == grpc.StatusCode.UNIMPLEMENTED:
        return UnknownCallError(details or "the lighthouse doesn't implement this gRPC method")
    if code == grpc.StatusCode.OUT_OF_RANGE or "message larger than max" in details:
        sizes = re.sub(r".*\((\d+) vs\. (\d+)\).*", r"\1 bytes, expected at most \2", details)
        return UserError(f"a quorum's messages are too large: {sizes}; use fewer groups, or fewer hosts per group")
    text = "the request timed out" if code == grpc.StatusCode.DEADLINE_EXCEEDED else details
    text = re.sub(r"^failed to connect to all addresses; last error: [A-Z_]+: \S+: ", "", text)
    return LighthouseError(text or code.name.lower().replace("_", " "))
