"""Runs `outlast launch` in a sandbox, as `python -m outlast.tools.rehearse.launcher PARENT_PID ARGS`."""

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from dataclasses import asdict
from pathlib import Path
from typing import Any

from outlast.config.context.launch_context import launch_context
from outlast.core.events import EventTail
from outlast.errors import EXIT_OK, EXIT_REFUSED, EXIT_STOPPED
from outlast.launch.script import launch_command
from outlast.tools.rehearse.observations import Observer
from outlast.tools.rehearse.request import MARK, REQUEST, STATE, VICTIM, RehearsalRequest
from outlast.tools.rehearse.verdict import select
from outlast.tools.replay import sandbox
from outlast.tools.replay.mirror import Mirror
from outlast.tools.replay.mirror_tree import MirrorTree
from outlast.tools.replay.processes import POLL_S
from outlast.tools.replay.session import MIN_STALL_S
from outlast.utils.messages.formatting import format_duration
from outlast.utils.processes.entry_point import run_command
from outlast.utils.processes.helper_process import module_command
from outlast.utils.processes.parent_death import die_with_parent

_ABORT = signal.SIGRTMIN
"""The signal that makes the launcher kill its processes and exit."""
_ABORT_S = 30.0
"""How long that may take."""
_NO_TRACKERS = {"WANDB_MODE": "disabled", "DISABLE_MLFLOW_INTEGRATION": "TRUE", "PYTHONDONTWRITEBYTECODE": "1"}


def launch(request: RehearsalRequest, args: Sequence[str], events: list[dict[str, Any]], verbose: bool) -> str:
    """Launch a program until its groups have stopped, reached the last step or failed. Return why they failed, or "".

    Args:
        request: What the groups do.
        args: The arguments of `outlast launch`.
        events: The events of the run's earlier launches, to which this one's are appended.
        verbose: Whether the launcher's output goes to stderr.
    """
    tail = EventTail(request.run_dir, past=False)
    log = Path(request.scratch, "launch.log")

    tree = MirrorTree(request.mirror_dir)
    view = tree.view_of(Path.cwd())
    tree.detach(view)
    env = os.environ | tree.cache_environment(str(Path.cwd()), request.writable)
    env |= _NO_TRACKERS | {REQUEST: json.dumps(asdict(request))}
    with log.open("wb") as file, ExitStack() as stack:
        command = module_command(__name__, os.getpid(), *args)
        out = 2 if verbose else file
        no_input = subprocess.DEVNULL
        process = subprocess.Popen(command, stdin=no_input, stdout=out, cwd=view, env=env, start_new_session=True)
        stack.callback(_abort, process)
        deadline = time.monotonic() + MIN_STALL_S
        num_reporters = 0
        at_end = set[tuple[int, int]]()
        while time.monotonic() < deadline:
            time.sleep(POLL_S)
            code = process.poll()  # first, so that no event is missed
            events += (new := tail.read())
            for event in new:
                if event["kind"] == "launch":  # only a script with its own loops has a report from each rank
                    num_reporters = event["ranks" if request.has_own_loops else "groups"]
                if event["kind"] in ("unit", STATE, MARK):
                    deadline = time.monotonic() + MIN_STALL_S
                if event["kind"] == STATE and event["is_last"]:
                    at_end.add((event["group"], event["rank"] if request.has_own_loops else 0))
                    if len(at_end) == num_reporters:
                        return ""
                if event["kind"] == "died" and not _is_planned(event, request, events):
                    events += tail.read()
                    return _explain(event, request, events)
            if code is not None:
                is_expected = code == EXIT_STOPPED or (code == EXIT_OK and request.has_own_loops)
                return "" if is_expected else _last_line(log) or f"the launcher exited with code {code}"
    return f"it made no progress for {format_duration(MIN_STALL_S)}"


def _is_planned(death: dict[str, Any], request: RehearsalRequest, events: list[dict[str, Any]]) -> bool:
    if death["code"] == EXIT_OK:
        return request.has_own_loops
    if death["code"] == EXIT_STOPPED:
        return bool(request.stop_after) or request.recorded_samples is not None
    return death is select(events, "died")[0] and death["group"] == VICTIM and request.kill_marker.exists()


def _explain(death: dict[str, Any], request: RehearsalRequest, events: list[dict[str, Any]]) -> str:
    """Return why a group has exited. The launcher's reason for a rejection only refers to the group's log."""
    if exits := select(events, "exit", group=death["group"], code=death["code"]):
        return exits[-1]["reason"]
    is_rejected = death["code"] == EXIT_REFUSED
    return _last_line(request.run_dir / "logs" / f"g{death['group']}.log") if is_rejected else death["reason"]


def _last_line(log: Path) -> str:
    text = log.read_text(errors="replace") if log.exists() else ""
    return text.strip().rpartition("\n")[2].removeprefix("outlast: ")


def _abort(process: subprocess.Popen[bytes]) -> None:
    process.send_signal(_ABORT)
    with suppress(subprocess.TimeoutExpired):
        process.wait(_ABORT_S)
    process.kill()
    process.wait()


def main(args: list[str]) -> int:
    """Enter the sandbox that all processes of the launch share, and run the launcher."""
    signal.signal(_ABORT, lambda *_: sys.exit(EXIT_STOPPED))
    die_with_parent(int(args[0]), _ABORT)
    request = RehearsalRequest(**json.loads(os.environ[REQUEST]))
    sandbox.enter(request.writable, request.allows_network)
    os.dup2(1, 2)  # only the sandbox's warnings are for the terminal
    Observer(request.scratch)
    # The launcher moves the program's files for a restart. Even without Landlock, those are never the user's.
    Mirror(request.mirror_dir, request.run_dir, request.writable).enter(str(Path.cwd()))
    launch_context.rank_entry = "outlast.tools.rehearse.rank:run_rehearsal"
    return launch_command(args[1:])


if __name__ == "__main__":
    sys.exit(run_command(main, sys.argv[1:]))
