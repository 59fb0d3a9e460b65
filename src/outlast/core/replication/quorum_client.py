"""Quorum requests to the lighthouse. Rank 0 makes them on behalf of its group."""

import json
import math
import re
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

from outlast.config import host_and_port, job_token
from outlast.config.timeouts import Timeouts
from outlast.core.engine.run_context import RunContext
from outlast.core.events import kinds, seconds_since
from outlast.core.events.phase_clock import timed_as
from outlast.core.gradients.numerics.host_description import describe_gpu
from outlast.core.parallel import first_line
from outlast.core.replication.lighthouse import messages
from outlast.core.replication.lighthouse.client import (
    SOCKET_CLOSED,
    LighthouseClient,
    LighthouseError,
    UnknownCallError,
)
from outlast.core.replication.lighthouse.heartbeat import Heartbeat
from outlast.core.replication.lighthouse.port_probe import PROBE_TIMEOUT_S
from outlast.core.replication.lighthouse.reconnection import wait_for_lighthouse
from outlast.core.replication.peer_links import PeerLinks
from outlast.core.replication.protocol import effects
from outlast.core.replication.protocol.divergence import sharing_state
from outlast.core.replication.protocol.effects import Failed, Participant, QuorumResult
from outlast.core.replication.protocol.member_info import MemberInfo, parse_member
from outlast.errors import UnavailableError, UserError
from outlast.utils.host.sockets import wait_for_listener
from outlast.utils.messages.log import logger

PATIENCE_S = 5.0
"""How long to wait for the lighthouse before logging that."""
OPTIONAL_BEATS = 4
"""The number of heartbeat timeouts after which a group that can finish without a quorum abandons its request."""
FOLLOWING_S = 5.0
"""How long a running peer is given to find a new lighthouse. Its launcher may have to read the address from a store."""


class LighthouseConnection:
    """A connection to the lighthouse that converts quorum requests and replies to and from its gRPC messages."""

    def __init__(self, address: str, timeouts: Timeouts) -> None:
        self.address = address
        self._timeouts = timeouts
        self.client = LighthouseClient(address, job_token())
        self._last_quorum: tuple[int, list[str]] = (0, [])
        self._last_members: Sequence[Participant] = ()
        """Those of the last quorum that was accepted."""
        self._awaits_peers_until = math.inf

    def wait_until_ready(self) -> None:
        """Wait until the address accepts connections, and check that a lighthouse there accepts this job.

        Raises:
            UserError: Nothing listens within the quorum timeout, or what listens is not such a lighthouse.
        """
        timeouts = self._timeouts
        endpoint = host_and_port(self.address)
        error = wait_for_listener(endpoint, min(timeouts.quorum_request, PATIENCE_S), timeouts.heartbeat_interval)
        if error and timeouts.quorum_request > PATIENCE_S:
            logger.info(f"waiting for a lighthouse at {self.address} ({error})")
            error = wait_for_listener(endpoint, timeouts.quorum_request - PATIENCE_S, timeouts.heartbeat_interval)
        if error:
            raise UnavailableError(
                f"no lighthouse at {self.address} after {timeouts.quorum_request:g} s ({error}); start one, or set "
                "TORCHFT_LIGHTHOUSE or fault_tolerance.lighthouse"
            )
        for is_last_try in (False, True):  # it may have died just now
            try:
                return self.client.check(timeouts.quorum_request)
            except LighthouseError as e:
                if is_last_try and SOCKET_CLOSED in str(e):
                    raise UnavailableError(f"no lighthouse answers at {self.address}: {e}") from None
            time.sleep(timeouts.heartbeat)
        return None  # it may be paused; the first quorum request waits for it, and logs that

    def quorum(
        self,
        request: Participant,
        num_ranks: int,
        should_cancel: Callable[[], bool],
        may_follow: Callable[[Participant], bool] = lambda _: False,
    ) -> QuorumResult:
        """Request a quorum and wait for it, until `should_cancel` returns true.

        Quorums are rejected for a while if they lack an earlier member for which `may_follow` holds, because it may yet
        find a new lighthouse. Otherwise a second leader would replace one that hasn't left.

        Raises:
            LighthouseError: There is no usable answer.
        """
        member = messages.QuorumMember(
            replica_id=request.name,
            address=request.address,
            store_address=request.store,
            step=request.step,
            world_size=num_ranks,
            data=json.dumps(dict(request.data)),
        )
        q = self.client.quorum(member, self._timeouts.busy_member + 10 * self._timeouts.heartbeat, should_cancel)
        previous, self._last_quorum = self._last_quorum, (int(q.quorum_id), [m.replica_id for m in q.participants])
        if self._last_quorum[0] <= previous[0] and self._last_quorum[1] != previous[1]:  # its ids restarted from 0
            raise LighthouseError("the lighthouse has restarted, and may not have heard from every group yet")
        missing = (m for m in self._last_members if m.name not in self._last_quorum[1])
        if time.monotonic() < self._awaits_peers_until and any(map(may_follow, missing)):
            self._awaits_peers_until = min(self._awaits_peers_until, time.monotonic() + FOLLOWING_S)
            raise LighthouseError("the lighthouse may be a new one, and hasn't heard from a running group yet")
        self._awaits_peers_until = math.inf
        self._last_members = members = [
            Participant(m.replica_id, m.step, m.address, m.store_address, _parse(m.data)) for m in q.participants
        ]
        created_ns = q.created.seconds * 10**9 + q.created.nanos
        return QuorumResult(f"{q.quorum_id}.{q.created.seconds}.{q.created.nanos}", members, created_ns=created_ns)


def _parse(data: str) -> dict[str, Any]:
    """Parse the JSON that a quorum participant sent about itself. Return an empty dict if it isn't a JSON object."""
    try:
        parsed = json.loads(data)
    except (ValueError, RecursionError):
        return {}
    return parsed if isinstance(parsed, dict) else {}


def main_value_reports(own: Participant, participants: Sequence[Participant]) -> list[Any]:
    """Return the reports about the main process's values, of the groups whose state is known to be this group's."""
    reports = {p.name: p.data["main_values"] for p in participants if "main_values" in p.data}
    if not reports:
        return []
    members = list[MemberInfo]()
    for participant in participants:
        with suppress(ValueError):  # the lighthouse admits any client
            members.append(parse_member(participant))
    return [reports[name] for name in sharing_state(parse_member(own), members) if name in reports]


class QuorumClient:
    """Requests quorums on behalf of all ranks of a replica group, and logs the reason if one is slow to form.

    Args:
        context: The run.
        name: This incarnation's member name.
        lighthouse: The connection.
        links: Their membership learns of each quorum.
        heartbeat: Its watchdog is told that the group is waiting, not hanging.
        timeouts: The job's timeouts.
    """

    def __init__(
        self,
        context: RunContext,
        name: str,
        lighthouse: LighthouseConnection,
        links: PeerLinks,
        heartbeat: Heartbeat,
        timeouts: Timeouts,
    ) -> None:
        self._context = context
        self._ranks = context.ranks
        self._name = name
        self._lighthouse = lighthouse
        self._membership = links.membership
        self._network = links.network
        self._heartbeat = heartbeat
        self._timeouts = timeouts
        self._logged_step = -1
        self._logged_hosts: dict[str, str] = {}
        self.requested_at = time.perf_counter()

    @timed_as("exchanging")
    def request(self, effect: effects.RequestQuorum) -> QuorumResult | Failed:
        """Request a quorum from the lighthouse, and return the same result on all ranks."""
        timeouts = self._timeouts
        self.requested_at = time.perf_counter()
        self._membership.reset()
        if effect.local_key:
            return QuorumResult(effect.local_key, [Participant(**self._ranks.first(vars(effect.request)))])
        own = effect.request
        workload = self._context.workload
        data = dict(own.data)
        if gpu := describe_gpu(self._ranks.device):
            data["gpu"] = gpu
        if (summary := workload.tracked_summary()) is not None:
            data["tracked"] = summary
        if (report := workload.main_process.report()) and (effect.is_detailed or "leader" in report):
            data["main_values"] = report
        effect = replace(effect, request=replace(own, data=data))
        with self._heartbeat.phase(timeouts.busy_member + timeouts.phase):
            wait_phase = partial(self._heartbeat.phase, timeouts.phase, timeouts.exchange)  # of the other ranks
            reply = self._ranks.wait_first(partial(self._call, effect), timeouts.heartbeat, wait_phase)
        if "oversized" in reply:
            raise UserError(reply["oversized"])
        if "answer" not in reply:
            return Failed(reply["error"], reply["gone"])
        answer = QuorumResult(reply["key"], [Participant(**p) for p in reply["answer"]])
        self._context.reproducibility.compare_gpus("the groups", [p.data.get("gpu") for p in answer.participants])
        peers = [p for p in answer.participants if p.name != self._name]
        has_peers = bool(peers) or "waiting" in data  # a group that is left out may follow in the background
        workload.main_process.receive(main_value_reports(own, answer.participants), has_peers)
        if summary is not None:
            up_to_date = [p.data for p in answer.participants if p.step == own.step]
            up_to_date.sort(key=lambda each: not each.get("leads"))
            workload.compare_tracked([each["tracked"] for each in up_to_date if "tracked" in each])
        self._membership.on_quorum(reply["created_ns"], [p.name for p in peers])
        members = {p.name: [p.step, str(p.data.get("held", ""))] for p in answer.participants}
        fields = kinds.Quorum(
            step=self._context.step + 1, key=answer.key, members=members, seconds=seconds_since(self.requested_at)
        )
        hosts = {p.name: str(p.data.get("host", "")) for p in answer.participants}
        if hosts != self._logged_hosts:
            if departures := self._membership.notices(self._logged_hosts):
                fields["departures"] = departures
            fields["hosts"] = self._logged_hosts = hosts
        self._context.events.emit("quorum", **fields)
        return answer

    def name_hosts(self, text: str) -> str:
        """Replace each member's name in a text by that of its host, or by its group's if the host is this one."""

        def label(member: re.Match[str]) -> str:
            host = self._logged_hosts.get(member[0])
            return host if host and host != self._logged_hosts.get(self._name) else member[1]

        return re.sub(r"\b(g\d+):[\w-]+", label, text)

    def log_waiting(self, reason: str) -> None:
        """Log why this group is waiting, at most once per step."""
        context = self._context
        if context.step != self._logged_step:
            self._logged_step = context.step
            when = f"step {context.step + 1}" if context.step < context.total_steps else "after the last step"
            context.log(f"{when}: waiting: {self.name_hosts(reason)}")

    def _call(self, effect: effects.RequestQuorum) -> dict[str, Any]:
        """Request a quorum on rank 0, and return the result as a JSON-compatible dict for the other ranks."""
        context = self._context
        stop = self._context.stop
        timeouts = self._timeouts
        requested_at = time.monotonic()
        notice_at = requested_at + timeouts.join
        beats_at_start = self._heartbeat.beats
        next_check = time.monotonic() + timeouts.heartbeat  # not at once: peers may be about to count on this group
        deadline = time.monotonic() + OPTIONAL_BEATS * timeouts.heartbeat if effect.optional else math.inf

        def should_cancel() -> bool:
            nonlocal notice_at
            if time.monotonic() > notice_at:
                notice_at = math.inf
                threading.Thread(target=self._explain_delay, args=[beats_at_start], daemon=True).start()
            return should_give_up()

        def should_give_up() -> bool:
            nonlocal next_check
            if time.monotonic() < next_check:
                return False
            is_stopping = stop.requested and (stop.must_abandon_step() or not effect.holds_work)
            if time.monotonic() > deadline or is_stopping or context.is_done():
                return True
            next_check += timeouts.heartbeat  # the run directory may be on a slow file system
            return False

        try:
            answer = self._lighthouse.quorum(effect.request, self._ranks.size, should_cancel, self._may_follow)
            participants = [vars(p) for p in answer.participants]
            return {"key": answer.key, "created_ns": answer.created_ns, "answer": participants}
        except UserError as e:
            return {"oversized": str(e)}
        except LighthouseError as e:
            is_back = wait_for_lighthouse(
                self._lighthouse.client,
                self._heartbeat,
                timeouts,
                requested_at,
                lambda: stop.requested or should_give_up(),
                self._log_lighthouse,
            )
            error = f"no answer from the lighthouse at {self._lighthouse.address}: {first_line(e)}"
            return {"error": error, "gone": not is_back}

    def _may_follow(self, peer: Participant) -> bool:
        """Return whether a peer that a quorum lacks is running, and may only have missed a change of the lighthouse."""
        if not (self._membership.was_disconnected and self._network):
            return False
        return self._network.is_listening(peer.name, peer.address, PROBE_TIMEOUT_S)

    def _explain_delay(self, beats_at_start: int) -> None:
        """Ask the lighthouse why a pending quorum request is taking so long, and log the reason."""
        reason = "doesn't answer"
        try:
            if not (missing := self._lighthouse.client.wait_reason(self._name, self._timeouts.quorum_request)):
                return  # this process was paused, and the request has ended
            self.log_waiting(missing)
            return
        except UnknownCallError:  # torchft's lighthouse
            if self._heartbeat.beats > beats_at_start:
                reason = (
                    "hears this group, but is waiting for more groups (see its --min_replicas) or for one that "
                    "stopped responding"
                )
        except LighthouseError:
            pass
        self._log_lighthouse(reason)

    def _log_lighthouse(self, reason: str) -> None:
        self.log_waiting(f"the lighthouse at {self._lighthouse.address} {reason}")
