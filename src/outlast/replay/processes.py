"""Runs the rank processes of a replay, and follows their events."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Generator, Iterator, Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

from outlast.config import FaultTolerance
from outlast.errors import UserError
from outlast.events import EventTail
from outlast.replay.request import DONE, ReplayRequest
from outlast.utils.formatting import format_duration
from outlast.utils.rank_env import RENDEZVOUS_ID, STORE, STORE_FD, UNDER_TORCHRUN, torchrun_variables
from outlast.utils.sockets import listen

POLL_S = 0.05
_TAIL_BYTES = 1 << 14
_INHERITED_JOB = (UNDER_TORCHRUN, RENDEZVOUS_ID, STORE, STORE_FD, "TORCHELASTIC_ERROR_FILE")
_NO_SIDE_EFFECTS = {"WANDB_MODE": "disabled", "PYTHONDONTWRITEBYTECODE": "1"}


class ReplayFailedError(UserError):
    """A rank has exited or hangs. The message is its last line of output, or says what happened to it."""


def run_ranks(
    request: ReplayRequest, env: Mapping[str, str], stall_s: float, shows_output: bool
) -> Generator[dict[str, Any], None, None]:
    """Start a group's ranks on this host, and yield their events until they are done. Closing the iterator kills them.

    Args:
        request: What they compute.
        env: Additional environment variables.
        stall_s: How long to wait for the next event.
        shows_output: Whether their output goes to stderr, instead of a file in the scratch directory.

    Raises:
        ReplayFailedError: They didn't finish.
    """
    logs = [Path(request.scratch, f"rank{rank}.log") for rank in range(request.ranks)]
    inherited = {name: value for name, value in os.environ.items() if name not in _INHERITED_JOB}
    command = [sys.executable, "-P", "-m", "outlast.replay.rank", str(request.write()), str(os.getpid())]
    with ExitStack() as stack:
        ranks: list[subprocess.Popen[bytes]] = []
        with listen(FaultTolerance.host) as store:
            for rank, log in enumerate(logs):
                variables = {**inherited, **env, **_NO_SIDE_EFFECTS}
                variables |= torchrun_variables(rank, request.ranks, rank, *store.getsockname()[:2])
                with log.open("wb") as file:
                    process = subprocess.Popen(
                        command,
                        stdin=subprocess.DEVNULL,
                        stdout=2 if shows_output else file,
                        stderr=subprocess.STDOUT,
                        env=variables if rank else variables | {STORE_FD: str(store.fileno())},
                        pass_fds=() if rank else [store.fileno()],
                        start_new_session=True,  # so that its data loader's workers can be killed with it
                    )
                ranks.append(process)
                stack.callback(_kill, process)
        yield from _follow(EventTail(request.scratch_run_dir), ranks, logs, stall_s)


def _follow(
    tail: EventTail, ranks: list[subprocess.Popen[bytes]], logs: list[Path], stall_s: float
) -> Iterator[dict[str, Any]]:
    deadline = time.monotonic() + stall_s
    while True:
        codes = [process.poll() for process in ranks]  # first, so that no event of an exited rank is missed
        for event in tail.read():
            if event["kind"] == DONE:
                return
            yield event
            deadline = time.monotonic() + stall_s
        if failed := [(code, log) for code, log in zip(codes, logs, strict=True) if code]:
            raise ReplayFailedError(_describe_exit(*min(failed, key=lambda pair: pair[1].stat().st_mtime)))
        if codes[0] == 0:
            raise ReplayFailedError("the program ended before it reached the step")
        if time.monotonic() > deadline:
            raise ReplayFailedError(f"it made no progress for {format_duration(stall_s)}")
        time.sleep(POLL_S)


def _describe_exit(code: int, log: Path) -> str:
    if code < 0:
        return f"it was killed by {signal.Signals(-code).name}"
    with log.open("rb") as file:
        file.seek(max(0, log.stat().st_size - _TAIL_BYTES))
        lines = [line for line in file.read().decode(errors="replace").splitlines() if line.strip()]
    return lines[-1].removeprefix("outlast: ") if lines else f"it exited with code {code}"


def _kill(process: subprocess.Popen[bytes]) -> None:
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()
