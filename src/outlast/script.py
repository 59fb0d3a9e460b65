"""The body of a process that runs a script as one of several groups, as Python would run it.

`outlast launch SCRIPT.py` makes such processes. Under torchrun, on one machine or several:

    python -m outlast.script SCRIPT.py [--section.key=value …] [-- the script's own arguments]
"""

import json
import os
import runpy
import signal
import socket
import sys
import traceback
from collections.abc import Sequence
from pathlib import Path

import torch

from outlast.base.memory import keep_memory
from outlast.base.output import end_process, outlive_output
from outlast.base.parent import die_with_parent
from outlast.base.seat import STORE, STORE_FD, UNDER_TORCHRUN, Seat
from outlast.base.signals import end_when_asked
from outlast.base.sockets import listen, serve_store
from outlast.config import Config, load_config, with_long_names
from outlast.errors import EXIT_AFTER, EXIT_OK, StorageError, UserError, tell
from outlast.loop.run import Run
from outlast.rank import is_loss_of_a_rank, new_life, on_its_network, start_pulse, uses_nccl
from outlast.ranks import first_line
from outlast.ranks.devices import pick_device, see_own_gpu

SCRIPT = "OUTLAST_SCRIPT"
"""Variable with the script and its own arguments, as JSON."""
GROUP = "REPLICA_GROUP_ID"
"""The number of this group, where no flag gives it."""


def run_script(config: Config, life: str) -> int:
    """What `outlast launch` has a process do. Returns the exit code; `SystemExit` passes."""
    Run.occupied = True
    return _run(config, life, json.loads(os.environ[SCRIPT]))


def _run(config: Config, life: str, script: Sequence[str]) -> int:
    """Run a script with its arguments as a rank of a group."""
    seat = Seat.from_env()
    start_pulse(config.fault_tolerance, seat)  # first of all: a process with threads can't be forked
    torch.set_num_threads(config.training.threads or 1)
    keep_memory()
    Run.launched = (on_its_network(config, seat), life)
    store = None
    if UNDER_TORCHRUN not in os.environ:
        if seat.size == 1:
            see_own_gpu(seat.local_rank, uses_nccl(config.fault_tolerance))
        elif config.training.device != "cpu":  # They see all GPUs, as NCCL wants it, and "cuda" is each one's own.
            pick_device("auto", seat.local_rank)
        store = _serve_ranks(config.fault_tolerance.host)
    sys.argv = [*script]
    sys.path.insert(0, str(Path(script[0]).resolve().parent))
    try:
        runpy.run_path(script[0], run_name="__main__")
    except Exception as e:
        if not Run.finished:
            if isinstance(e, RuntimeError) and is_loss_of_a_rank(e):
                raise StorageError(f"another rank of this group is gone or stuck: {first_line(e)}") from None
            raise
        traceback.print_exc()
        return EXIT_AFTER
    finally:
        del store  # until now: with it the ranks' meeting place ends
    if not Run.begun:
        raise UserError(f"{script[0]} came to its end without outlast.run")
    return EXIT_OK


def _serve_ranks(host: str) -> object:
    """Have torch's `init_process_group()` find the ranks of this group, if the script calls it, or `fully_shard` does.

    Returns:
        What the meeting place lives with, on the rank that has it.
    """
    store = None
    if Seat.from_env().rank == 0:
        kept = os.environ.pop(STORE_FD, "")
        store = serve_store(socket.socket(fileno=int(kept)) if kept else listen(host))
        os.environ |= {"MASTER_ADDR": store.host, "MASTER_PORT": str(store.port)}
    os.environ |= {"RANK": os.environ.get("RANK", "0"), "TORCHELASTIC_USE_AGENT_STORE": "True"}
    os.environ[STORE] = f"{os.environ['MASTER_ADDR']}:{os.environ['MASTER_PORT']}"
    if os.environ["WORLD_SIZE"] == "1":
        os.environ.pop("LOCAL_RANK", None)  # accelerate would wrap the model for several ranks
    return store


def main(args: Sequence[str]) -> int:
    """Under torchrun: alone, or as one of several groups if a setting or the environment says so."""
    outlive_output()
    end_when_asked()
    if UNDER_TORCHRUN in os.environ:
        die_with_parent(os.getppid(), signal.SIGKILL if STORE in os.environ else signal.SIGTERM)
    cut = args.index("--") if "--" in args else len(args)
    (file, *settings), own = args[:cut] or [""], args[cut + 1 :]
    try:
        if not Path(file).is_file():
            raise UserError(f"{file or 'no file'} isn't there: expected a Python script")
        if number := os.environ.get(GROUP, ""):
            settings = ["--fault_tolerance.enable", f"--fault_tolerance.replica_id={number}", *settings]
        config = load_config(None, with_long_names(settings), prog="outlast.script", check=False)
        if config.fault_tolerance.enable:
            return _run(config, new_life(), [file, *own])
    except UserError as e:
        tell(str(e), e.exit_code)
        return e.exit_code
    sys.argv = [file, *own]
    sys.path.insert(0, str(Path(file).resolve().parent))
    runpy.run_path(file, run_name="__main__")
    return EXIT_OK


if __name__ == "__main__":
    end_process(main(sys.argv[1:]))
