"""A torchrun wrapper for the ranks of one group on one host. `python -m outlast.torchrun` takes torchrun's options.

It differs from torchrun in three ways:

- Its last line of output is the cause of a rank's failure, and it exits with that rank's exit code.
- It listens only on loopback, whereas torchrun's stores listen on every interface.
- Any termination signal stops the ranks gracefully, without a traceback, and a second signal doesn't abandon them.
"""

import contextlib
import logging
import math
import os
import signal
import socket
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from types import FrameType

from torch.distributed import run as torchrun
from torch.distributed.elastic.multiprocessing.api import SignalException
from torch.distributed.elastic.multiprocessing.errors import ChildFailedError, ProcessFailure
from torch.distributed.elastic.rendezvous.api import RendezvousError

from outlast.config.settings import CheckpointSettings
from outlast.config.sources.parser import Sources
from outlast.core.parallel.torch_versions import configure_torchrun
from outlast.errors import EXIT_FAILED, EXIT_REFUSED, EXIT_STOPPED, UserError
from outlast.utils.files import bounded_json
from outlast.utils.host.sockets import serve_store
from outlast.utils.processes.rank_env import STORE
from outlast.utils.processes.safe_stdout import fast_exit, ignore_output_errors
from outlast.utils.processes.signals import AFTER_GRACE_S, Handler, handle_stop_signals


def main(args: Sequence[str]) -> int:
    """Run the ranks until all have finished or one has failed, and return the exit code."""
    ignore_output_errors()  # also makes the ranks' output reach a log file immediately
    for name in logging.root.manager.loggerDict:
        if name.startswith("torch.distributed"):  # LOGLEVEL=INFO shows torchrun's own logs
            logging.getLogger(name).setLevel(os.environ.get("LOGLEVEL", "CRITICAL"))
    os.environ["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"
    store = serve_store(socket.create_server(("127.0.0.1", 0)))
    os.environ[STORE] = f"127.0.0.1:{store.port}"
    handle_stop_signals(_make_stop_handler())
    with tempfile.TemporaryDirectory(prefix="outlast-torchrun-") as temp_dir:
        local = ["--rdzv-backend=c10d", f"--rdzv-endpoint={temp_dir}/rendezvous", "--rdzv-conf=store_type=file"]
        local += ["--local-addr=127.0.0.1", f"--log-dir={temp_dir}"]
        # torchrun's own handler would abandon the ranks at the second signal.
        local += configure_torchrun(shutdown_timeout_s=math.ceil(_stop_grace_s(args) + AFTER_GRACE_S))
        try:
            torchrun.run(torchrun.parse_args([*local, *args]))
        except ChildFailedError as e:
            rank, failure = min(e.failures.items(), key=lambda item: _failure_priority(item[1]))
            code, reason = _describe_failure(rank, failure)
        except SignalException as e:
            code, reason = _result_after_stop(Path(temp_dir), e.sigval)
        except (UserError, RendezvousError, OSError, ValueError) as e:
            reason = f"cannot start the ranks of this group: {e}"
            code = EXIT_FAILED
        else:
            return 0
    print(f"outlast: {reason}", file=sys.stderr, flush=True)
    return code


def _stop_grace_s(args: Sequence[str]) -> float:
    """Return the ranks' `checkpoint.stop_grace_s`, or the default if it is invalid, which the ranks then report."""
    with contextlib.suppress(UserError):
        key = "checkpoint.stop_grace_s"
        grace_s = Sources.from_args(args).preview({key: float}).get(key, CheckpointSettings.stop_grace_s)
        if math.isfinite(grace_s):
            return grace_s
    return CheckpointSettings.stop_grace_s


def _make_stop_handler() -> Handler:
    """Return a signal handler that makes torchrun stop the ranks on the first signal, and forwards later ones."""
    stopping = False

    def stop(number: int, frame: FrameType | None) -> None:
        nonlocal stopping
        if not stopping:
            stopping = True
            raise SignalException(f"{signal.Signals(number).name}", signal.Signals(number))
        for pid in Path(f"/proc/self/task/{os.getpid()}/children").read_text().split():
            with contextlib.suppress(ProcessLookupError):
                os.kill(int(pid), number)  # the ranks distinguish a second Ctrl-C from other signals

    return stop


def _result_after_stop(temp_dir: Path, number: signal.Signals) -> tuple[int, str]:
    """Return the exit code and message after a signal, preferring those of a rank that failed to stop gracefully."""
    for file in temp_dir.rglob("error.json"):
        with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
            report = bounded_json.load(file)["message"]
            return report["extraInfo"]["code"], report["message"]
    return EXIT_STOPPED, f"stopped as asked ({number.name})"


def _failure_priority(failure: ProcessFailure) -> tuple[bool, bool, int]:
    """Return a sort key that puts the most likely root cause first among the failures of a group's ranks.

    Ranks that exited with code 2 come first, then ranks killed by a signal, then the earliest failure.
    """
    return failure.exitcode != EXIT_REFUSED, failure.exitcode >= 0, failure.timestamp


def _describe_failure(rank: int, failure: ProcessFailure) -> tuple[int, str]:
    """Return the exit code and message for a rank's failure."""
    if failure.exitcode < 0:
        return EXIT_FAILED, f"rank {rank} was killed by {failure.signal_name()}"
    if failure.exitcode == EXIT_STOPPED:
        return EXIT_STOPPED, "stopped as asked"
    report = failure.message.get("message", "") if isinstance(failure.message, dict) else ""  # pyright: ignore
    return failure.exitcode, str(report) or f"rank {rank} exited with code {failure.exitcode}; see its output above"


if __name__ == "__main__":
    fast_exit(main(sys.argv[1:]))
