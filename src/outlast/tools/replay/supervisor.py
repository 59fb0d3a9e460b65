"""The parent of a replay's ranks: `python -m outlast.tools.replay.supervisor REQUEST PARENT_PID`."""

import os
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from pathlib import Path

from outlast.config import FaultToleranceSettings
from outlast.tools.replay import sandbox
from outlast.tools.replay.processes import POLL_S
from outlast.tools.replay.request import ReplayRequest
from outlast.utils.host.sockets import listen
from outlast.utils.processes.parent_death import die_with_parent
from outlast.utils.processes.rank_env import STORE_FD, torchrun_variables
from outlast.utils.processes.signals import handle_stop_signals

_TAIL_BYTES = 1 << 14


def supervise(request_file: str, parent: int) -> str:
    """Enter the sandbox that the ranks share, run them, and return why they ended."""
    request = ReplayRequest.read(request_file)
    sandbox.enter(request.writable, request.allows_network)
    stops = list[int]()
    handle_stop_signals(lambda number, _: stops.append(number))
    die_with_parent(parent, signal.SIGTERM)
    logs = [Path(request.scratch, f"rank{rank}.log") for rank in range(request.ranks)]
    with ExitStack() as stack:
        ranks: list[subprocess.Popen[bytes]] = []
        with listen(FaultToleranceSettings.host) as store:
            for rank, log in enumerate(logs):
                variables = os.environ | torchrun_variables(rank, request.ranks, rank, *store.getsockname()[:2])
                with log.open("wb") as file:
                    process = subprocess.Popen(
                        [sys.executable, "-P", "-m", "outlast.tools.replay.rank", request_file, str(os.getpid())],
                        stdin=subprocess.DEVNULL,
                        stdout=2 if request.shows_output else file,
                        stderr=subprocess.STDOUT,
                        env=variables if rank else variables | {STORE_FD: str(store.fileno())},
                        pass_fds=request.descriptors + ([] if rank else [store.fileno()]),
                        start_new_session=True,  # so that its data loader's workers can be killed with it
                    )
                ranks.append(process)
                stack.callback(_kill, process)
        while not stops and ranks[0].returncode is None:
            time.sleep(POLL_S)
            codes = [process.poll() for process in ranks]
            if failed := [(code, log) for code, log in zip(codes, logs, strict=True) if code]:
                return _describe_exit(*min(failed, key=lambda pair: pair[1].stat().st_mtime))
    return "the program ended before it reached the step"


def _describe_exit(code: int, log: Path) -> str:
    if code < 0:
        return f"it was killed by {signal.Signals(-code).name}"
    with log.open("rb") as file:
        file.seek(max(0, log.stat().st_size - _TAIL_BYTES))
        lines = [line for line in file.read().decode(errors="replace").splitlines() if line.strip()]
    denied = [line for line in lines if "Permission denied" in line]  # a subprocess's own message names the file
    return "; ".join(dict.fromkeys(denied[-1:] + lines[-1:])).removeprefix("outlast: ") or f"it exited with code {code}"


def _kill(process: subprocess.Popen[bytes]) -> None:
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()


if __name__ == "__main__":
    print(supervise(sys.argv[1], int(sys.argv[2])))
