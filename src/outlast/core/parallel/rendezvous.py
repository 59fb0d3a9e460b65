"""Rendezvous of a group's ranks, with messages that name the missing ranks."""

import math
import os
import socket
import time
from collections.abc import Callable
from datetime import timedelta

from torch.distributed import PrefixStore, Store, TCPStore  # pyright: ignore[reportPrivateImportUsage]
from torch.distributed.elastic.rendezvous.static_tcp_rendezvous import StaticTCPRendezvous
from torch.distributed.rendezvous import rendezvous

from outlast.core.events import to_ranges
from outlast.errors import StorageError
from outlast.utils.host.sockets import serve_store, wait_for_listener
from outlast.utils.messages.log import logger
from outlast.utils.processes.rank_env import RENDEZVOUS_ID, SINGLE_PROCESS_HINT, STORE, STORE_FD, rendezvous_address

PATIENCE_S = 5.0
"""How long to wait before logging which ranks are missing."""
_POLL_INTERVAL_S = 0.05
_COUNT = "outlast/ranks"
_ALL = "outlast/all"
_RANK = "outlast/rank"


def join_rendezvous(rank: int, size: int, wait_s: float) -> Store:
    """Wait for all ranks of the group, and return their rendezvous store.

    Args:
        rank: This process's rank.
        size: The number of ranks in the group.
        wait_s: How long to wait for the other ranks.

    Raises:
        StorageError: Some ranks didn't join in time. The message names them.
    """
    deadline = time.monotonic() + wait_s
    store = _open_store(rank, size, wait_s)
    store.set(f"{_RANK}/{rank}", "")
    if store.add(_COUNT, 1) == size:
        store.set(_ALL, "")

    def missing() -> str:
        ranks = [other for other in range(size) if not store.check([f"{_RANK}/{other}"])]
        noun = "ranks" if len(ranks) > 1 else "rank"
        return f"{noun} {to_ranges(ranks)}"

    _wait(lambda: store.check([_ALL]), missing, size, deadline, should_log=rank == 0)
    return store


def _wait(
    is_ready: Callable[[], bool], missing: Callable[[], str], size: int, deadline: float, *, should_log: bool
) -> None:
    """Poll until `is_ready` is true. Unlike a blocking store call, polling lets signal handlers run."""
    logged = not should_log
    began = time.monotonic()
    while not is_ready():
        now = time.monotonic()
        if now > deadline:
            raise StorageError(f"{missing()} of {size} didn't join within {now - began:.0f} s. {_advice()}")
        if now - began > PATIENCE_S and not logged:
            logger.info(f"waiting for {missing()} of {size}. {_advice()}")
            logged = True
        time.sleep(_POLL_INTERVAL_S)


def _advice() -> str:
    """Return a hint on why ranks may be missing, depending on how this process was started."""
    if {STORE, STORE_FD, RENDEZVOUS_ID, "TORCHELASTIC_RUN_ID"} & os.environ.keys():
        return "The ranks were launched together: check their output"
    variables = ", ".join(f"{n}={os.environ.get(n, '')}" for n in ("RANK", "WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT"))
    return f"This process is one of several ranks ({variables}): start the others. {SINGLE_PROCESS_HINT}"


def _open_store(rank: int, size: int, wait_s: float) -> Store:
    """Create or connect to the rendezvous store that `outlast launch`, torchrun or the environment specifies."""
    wait = timedelta(seconds=wait_s)
    run_id = os.environ.get(RENDEZVOUS_ID, "")
    if STORE_FD in os.environ:  # the static handler's own server would listen on every interface
        store = serve_store(socket.socket(fileno=int(os.environ[STORE_FD])), wait_s)
        return PrefixStore(run_id, store) if run_id else store
    if STORE in os.environ:
        host, _, port = os.environ[STORE].rpartition(":")
        store = TCPStore(host, int(port), timeout=wait)
        return PrefixStore(os.environ.get("TORCHELASTIC_RESTART_COUNT", "0"), store)
    if "TORCHELASTIC_RUN_ID" in os.environ:  # PyTorch's rendezvous handles torchrun's store and restarts
        return next(iter(rendezvous("env://", rank, size, timeout=wait)))[0]
    address = rendezvous_address()
    if run_id:  # it keeps out a late rank of an earlier group that had the same port
        return StaticTCPRendezvous(*address, rank, size, run_id, math.ceil(wait_s)).next_rendezvous().store
    if rank:
        _wait(
            lambda: not wait_for_listener(address, 0.0, 1.0),
            lambda: "rank 0",
            size,
            time.monotonic() + wait_s,
            should_log=True,
        )
    return TCPStore(*address, world_size=size, is_master=rank == 0, timeout=wait, wait_for_workers=False)
