"""Runs the rank processes of a replay in a sandbox, and follows their events."""

import os
import subprocess
import sys
import time
from collections.abc import Generator, Mapping
from contextlib import ExitStack
from typing import Any

from outlast.core.events import EventTail
from outlast.errors import UserError
from outlast.tools.replay.request import DONE, ReplayRequest
from outlast.utils.messages.formatting import format_duration
from outlast.utils.processes.rank_env import RENDEZVOUS_ID, STORE, STORE_FD, UNDER_TORCHRUN

POLL_S = 0.05
_INHERITED_JOB = (UNDER_TORCHRUN, RENDEZVOUS_ID, STORE, STORE_FD, "TORCHELASTIC_ERROR_FILE")
_NO_SIDE_EFFECTS = {"WANDB_MODE": "disabled", "PYTHONDONTWRITEBYTECODE": "1"}


class ReplayFailedError(UserError):
    """A rank has exited or hangs. The message is its last line of output, or says what happened to it."""


def run_ranks(request: ReplayRequest, env: Mapping[str, str], stall_s: float) -> Generator[dict[str, Any]]:
    """Start a group's ranks on this host, and yield their events until they are done. Closing the iterator kills them.

    Args:
        request: What they compute.
        env: Additional environment variables.
        stall_s: How long to wait for the next event.

    Raises:
        ReplayFailedError: They didn't finish.
    """
    inherited = {name: value for name, value in os.environ.items() if name not in _INHERITED_JOB}
    command = [sys.executable, "-P", "-m", "outlast.tools.replay.supervisor", str(request.write()), str(os.getpid())]
    tail = EventTail(request.scratch_run_dir)
    deadline = time.monotonic() + stall_s
    env = {**inherited, **env, **_NO_SIDE_EFFECTS}
    supervisor = subprocess.Popen(
        command, stdout=subprocess.PIPE, text=True, env=env, pass_fds=request.descriptors, start_new_session=True
    )
    with supervisor, ExitStack() as stack:
        stack.callback(supervisor.wait)
        stack.callback(supervisor.terminate)
        while time.monotonic() < deadline:
            has_exited = supervisor.poll() is not None  # first, so that no event of an exited rank is missed
            for event in tail.read():
                if event["kind"] == DONE:
                    return
                yield event
                deadline = time.monotonic() + stall_s
            if has_exited:
                raise ReplayFailedError(supervisor.communicate()[0].strip() or "the ranks' parent process died")
            time.sleep(POLL_S)
        raise ReplayFailedError(f"it made no progress for {format_duration(stall_s)}")
