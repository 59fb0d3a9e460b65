"""Holds, which keep a run from passing a step until a fault has struck or a group is back.

A held group asks for another quorum instead of exchanging the next step's gradients, as it does below
`min_replica_size`. So it still sends heartbeats, serves heals, checkpoints and stops. Each group announces the hold in
its quorum request, so that all decide alike. `forked` installs this in the processes that have a hold's variables.
"""

import json
import os
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

from outlast.config.context.launch_context import launch_context
from outlast.core.events import read_events
from outlast.core.replication.protocol.decisions import Attempt
from outlast.core.replication.protocol.effects import QuorumResult, RequestQuorum
from outlast.core.replication.protocol.state_machine import Action, StepStateMachine
from outlast.core.replication.quorum_client import QuorumClient
from outlast.errors import EXIT_REFUSED
from outlast.launch.rank import main as rank

POLL_S = 0.1
_HOLDS, _LIMIT_FILE = "HOLDS", "STEP_LIMIT_FILE"


class Hold(NamedTuple):
    """A hold of a synchronous run that releases itself.

    Attributes:
        step: The last step that is committed until then.
        groups: The number of groups that must have that step's state.
        deaths: The number of deaths of groups that the run directory must have recorded before that.
        ends_at_rejection: Whether the rejection of a group, which then never returns, releases the hold too.
    """

    step: int
    groups: int = 1
    deaths: int = 0
    ends_at_rejection: bool = False


def hold_env(*holds: Hold) -> dict[str, str]:
    """Return the environment variables that give a run these holds."""
    return {_HOLDS: json.dumps(holds)} if holds else {}


class StepLimit:
    """A hold that the test moves and releases. A semi-synchronous run is held after the round that reaches the step.

    Args:
        file: A new file, through which the groups learn the limit.
        step: The last step that may be committed for now.

    Attributes:
        env: The environment variables that give a run this limit.
    """

    def __init__(self, file: Path, step: int) -> None:
        self._file, self._step = file, step
        self.env = {_LIMIT_FILE: str(file)}
        file.parent.mkdir(parents=True, exist_ok=True)
        self.allow(step)

    def allow(self, step: int) -> None:
        """Let the run continue at least up to a step."""
        self._step = max(self._step, step)
        (new := self._file.with_suffix(".new")).write_text(str(self._step))
        new.replace(self._file)

    def release(self) -> None:
        """Let the run continue to its end."""
        self.allow(sys.maxsize)


def _required_groups(run_dir: Path, step: int) -> int:
    """Return how many groups it takes at present to continue after a step."""
    if _LIMIT_FILE in os.environ and step >= int(Path(os.environ[_LIMIT_FILE]).read_text()):
        return sys.maxsize
    for hold in map(Hold._make, json.loads(os.environ.get(_HOLDS, "[]"))):
        if hold.step == step:
            codes = [event["code"] for event in read_events(run_dir) if event["kind"] == "died" and event["code"] != 0]
            if hold.ends_at_rejection and EXIT_REFUSED in codes:
                return 0
            return hold.groups if len(codes) >= hold.deaths else sys.maxsize
    return 0


_request, _on_quorum, _begin_attempt = QuorumClient.request, StepStateMachine.on_quorum, StepStateMachine._begin_attempt


def _request_with_hold(client: QuorumClient, effect: RequestQuorum) -> Any:
    required = _required_groups(client._context.run_dir, client._context.step)
    request = replace(effect.request, data={**effect.request.data, "required_groups": required})
    return _request(client, replace(effect, request=request))


def _note_holds(machine: Any, quorum: QuorumResult) -> Action:
    machine.required_groups = {member.name: member.data.get("required_groups", 0) for member in quorum.participants}
    return _on_quorum(machine, quorum)


def _begin_attempt_unless_held(machine: Any, plan: Attempt) -> Action:
    if plan.exchange and len(plan.active) < max(machine.required_groups[name] for name in plan.active):
        return machine._await_quorum("the test holds the run", cancel=False, pause_s=POLL_S)
    return _begin_attempt(machine, plan)


def install() -> None:
    """Make this process, its forks and the ranks that it launches obey the holds in their environment."""
    QuorumClient.request = _request_with_hold
    StepStateMachine.on_quorum = _note_holds
    StepStateMachine._begin_attempt = _begin_attempt_unless_held
    launch_context.rank_entry = f"{__name__}:run_rank"


def run_rank(plan: dict[str, Any]) -> int:
    """Run a launcher's rank, whose fork server may be a new interpreter."""
    install()
    return rank.main(plan)
