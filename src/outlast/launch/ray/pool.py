"""The replica pool whose groups run in Ray actors. Ray places each one by itself, so the others needn't wait for it."""

import contextlib
import secrets
import signal
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

import ray
from ray.exceptions import RayActorError, RayError

from outlast.core.replication.lighthouse.gateway_client import GatewayAddress
from outlast.errors import EXIT_FAILED_AFTER_TRAINING, EXIT_REFUSED, EXIT_STOPPED, ConfigError
from outlast.launch.event_loop import EventLoop
from outlast.launch.ray.actor import (
    Draining,
    Events,
    Exited,
    Forked,
    GroupActor,
    GroupRunner,
    Message,
    Output,
    Ready,
    Unshared,
)
from outlast.launch.ray.driver import actor_spec
from outlast.launch.replicas.replica_pool import JobSpec, ReplicaPool
from outlast.launch.replicas.replica_process import MAX_CAUSE_CHARS, ReplicaGroup
from outlast.launch.replicas.restart_policy import FailureStreak, LaunchResult, RestartDecision
from outlast.utils.messages.credentials import excerpt
from outlast.utils.processes.process_handle import ProcessHandle

PENDING_NOTICE_S = 20.0
"""How long a group waits for a node before the launcher says so."""
_RemoteActor: Any = ray.remote(GroupActor)


class _Actor:
    """The driver's record of a group's actor, with the results that it awaits, in order."""

    def __init__(self, handle: Any) -> None:
        self.handle = handle
        self.results = deque[Any]()
        self.is_ready = False
        self.is_draining = False
        self.notice_at_s: float | None = time.monotonic() + PENDING_NOTICE_S

    def call(self, method: Callable[..., list[Message]], *args: object) -> None:
        self.results.append(self.handle.call.remote(method, *args))


class _RemoteProcess(ProcessHandle):
    """A rank on another node, which can only be signalled."""

    def __init__(self, pid: int, send: Callable[[int], None]) -> None:
        self.pid = pid
        self._send = send

    def send_signal(self, number: int) -> None:
        self._send(number)

    def close(self) -> None:
        pass


class RayPool(ReplicaPool):
    """Restarts a failed group in its actor, and requests another actor if that is lost. See `ReplicaPool`."""

    def __init__(self, loop: EventLoop, job: JobSpec, gateway: GatewayAddress) -> None:
        super().__init__(loop, job)
        options = job.options
        assert options.ray
        self._spec = actor_spec(options, job.run_dir.path, job.fork_server, gateway)
        self._actors = dict[int, _Actor]()
        self._fork_server_due_s = None  # each actor has its own
        resources = {name: amount for name, amount in options.ray.resources.items() if amount}
        self._needs = ",".join(f"{name}={amount:g}" for name, amount in resources.items())
        standard = {"num_cpus": "CPU", "num_gpus": "GPU", "memory": "memory"}
        self._request = {key: resources.pop(name, 0) for key, name in standard.items()} | {"resources": resources}

    def start(self) -> None:
        """Add the groups that the launch starts with, and say where their files go."""
        self._loop.log(
            f"each group requests {self._needs} from Ray; the files that it writes are copied to "
            f"{self._spec.store}/outputs"
        )
        super().start()

    def poll(self, now_s: float) -> None:
        """Handle the actors' messages, release the actors of groups that are out, and start the groups that are due."""
        for number, actor in [*self._actors.items()]:
            group = self.group(number)
            try:
                while group.state != "out" and actor.results and ray.wait([actor.results[0]], timeout=0)[0]:
                    actor.notice_at_s = None
                    for message in ray.get(actor.results.popleft()):
                        self._on_message(group, actor, message)
            except RayError as e:
                self._on_actor_lost(group, e)
            if actor.is_draining and group.state == "running" and not (group.kill_at_s or self.ending):
                self._loop.log(f"{group.name}: Ray is draining its node, so it stops, and restarts on another")
                group.signal(signal.SIGTERM)
                group.kill_by(now_s + self.options.stop_s)
            if group.state == "out" or (actor.is_draining and group.state == "waiting"):
                self._release_actor(number)
            elif not actor.results:
                actor.call(GroupRunner.poll)
            elif actor.notice_at_s and now_s >= actor.notice_at_s:
                actor.notice_at_s = None
                self._loop.log(f"{group.name}: waiting for a node with {self._needs}; see `ray status`")
        super().poll(now_s)

    def close(self) -> None:
        """Kill all actors, and with them their ranks."""
        for number in [*self._actors]:
            self._release_actor(number)
        super().close()

    def _start_due_groups(self, now_s: float) -> None:
        for group in (g for g in self.groups if g.state == "waiting" and now_s >= g.due_s):
            if not (actor := self._actors.get(group.number)):
                self._request_actor(group)
            elif actor.is_ready:
                self._begin_incarnation(group)
                actor.call(GroupRunner.fork, group.incarnation, len(group.members))

    def _begin_incarnation(self, group: ReplicaGroup) -> None:
        group.begin_incarnation(secrets.token_hex(4))
        for member in group.members:
            member.output.begin()

    def _request_actor(self, group: ReplicaGroup) -> None:
        try:
            actor = self._actors[group.number] = _Actor(_RemoteActor.options(**self._request).remote())
        except ValueError as e:
            raise ConfigError(f"--ray-resources {self._needs}: {''.join(map(str, e.args))}") from None
        actor.results.append(actor.handle.start.remote(self._spec, self._plan_of(group)))

    def _release_actor(self, number: int) -> None:
        if actor := self._actors.pop(number, None):
            ray.kill(actor.handle)

    def _on_message(self, group: ReplicaGroup, actor: _Actor, message: Message) -> None:
        match message:
            case Output(rank, data):
                group.member(rank).output.feed(data)
            case Events(name, data):
                # A full disk must not end the run.
                with contextlib.suppress(OSError), (self._loop.tail.folder / name).open("ab") as file:
                    file.write(data)
            case Unshared(host):
                group.state = "out"
                group.outcome = "refused"
                self.fatal_error = LaunchResult(
                    EXIT_REFUSED,
                    f"the Ray node {host} doesn't share {self._spec.store}, so its checkpoints would be lost with it: "
                    "give --checkpoint.store URL and no --run-dir, or a directory that all nodes share",
                )
            case Draining():
                actor.is_draining = True
            case Ready(host):
                actor.is_ready = True
                self._loop.log(f"{group.name}: starting on {host}")
            case Forked(rank, pid):
                send_signal = partial(actor.call, GroupRunner.signal, rank)
                self._on_forked(group, group.member(rank), _RemoteProcess(pid, send_signal))
            case Exited(rank, code, why):
                # A node signals all processes as it shuts down.
                is_preempted = code == EXIT_STOPPED and not (group.terminate or actor.is_draining)
                self._on_exit(group, group.member(rank), -signal.SIGTERM if is_preempted else code, why)

    def _decide(self, group: ReplicaGroup, code: int) -> RestartDecision:
        if code == EXIT_STOPPED and not group.terminate:
            return RestartDecision("restart", "left its draining node", 0.0)
        return super()._decide(group, code)

    def _on_actor_lost(self, group: ReplicaGroup, error: RayError) -> None:
        self._release_actor(group.number)
        is_lost = isinstance(error, RayActorError) and not error.actor_init_failed
        if is_lost:
            if group.state == "waiting":
                return
            detail = "its Ray actor is lost"
            group.failures = FailureStreak()  # never give up because of preemptions
        else:  # such as a missing package or too little memory
            detail = f"its Ray actor failed: {excerpt(str(error).strip().splitlines()[-1], MAX_CAUSE_CHARS)}"
        if group.state == "waiting":
            self._begin_incarnation(group)
        group.was_preempted = is_lost
        self._loop.read_events()
        progress = self._loop.progress
        has_finished = progress.step == progress.steps > 0 or (self.ending and not group.terminate)
        may_have_results = has_finished and progress.is_past_loop(group.incarnation)  # which no other group has
        code = EXIT_FAILED_AFTER_TRAINING if may_have_results else -signal.SIGKILL
        for member in group.members:
            self._on_exit(group, member, code, detail)
