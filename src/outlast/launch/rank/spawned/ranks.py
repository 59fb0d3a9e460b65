"""Lets the launcher's ranks make the calls for which a script spawns children."""

import gc
import itertools
import os
import pickle
import secrets
import socket
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import timedelta
from multiprocessing import spawn
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, NoReturn
from urllib.parse import parse_qsl, urlparse

import torch
import torch.distributed as dist
from torch.distributed import PrefixStore, Store, TCPStore  # pyright: ignore[reportPrivateImportUsage]

from outlast.config.context.launch_context import launch_context
from outlast.config.context.remedies import OWN_RESUME_REMEDY
from outlast.errors import StorageError
from outlast.launch.rank.spawned.discovery import SpawnCall, intercepting_spawn
from outlast.launch.rank.spawned.pickled_calls import CallInSameProcess, pickled
from outlast.launch.rank.spawned.top_level import TopLevel
from outlast.launch.rank.unmodified.plain_loop import reject
from outlast.launch.replicas.start_requests import wait_for_restart
from outlast.utils.host.sockets import is_same_user
from outlast.utils.patching import assigned, replaced
from outlast.utils.processes.rank_env import STORE, RankEnv, pop_torchrun_variables
from outlast.utils.user_program import Program, call_as_program

CONNECT_TIMEOUT_S = 600.0
"""How long the ranks wait for each other before the script starts."""
_ADDRESS_KEY = "outlast/spawned/address"


@dataclass(frozen=True)
class _Request:
    """What rank 0 sends to another rank. Like the data for a child, it is a pickle that never leaves the host.

    Attributes:
        preparation: The argument of `multiprocessing.spawn.prepare`, which runs the script's top level.
        environment: The parent's environment variables.
        call: The pickled function and its arguments, which can be loaded only after that top level.
    """

    preparation: dict[str, Any]
    environment: dict[str, str]
    call: bytes


def run_spawning_program(program: Program) -> None:
    """Run this rank's side of a program that spawns as many ranks as the launcher has started."""
    ranks = _SpawnedRanks()
    if ranks.rank == 0:
        ranks.run_parent(program)
    else:
        ranks.run_child()


class _SpawnedRanks:
    """One rank's side of the calls."""

    def __init__(self) -> None:
        rank_env = RankEnv.from_env()
        self.rank = rank_env.rank
        self._size = rank_env.size
        self._pid = os.getpid()
        host, _, port = os.environ[STORE].rpartition(":")
        self._store = TCPStore(host, int(port), timeout=timedelta(seconds=CONNECT_TIMEOUT_S))
        self._rendezvous_numbers = itertools.count()
        self._peers = list[Connection]()
        self._top_level = TopLevel()
        self._is_in_call = False
        # A script that finds these variables would take itself for a rank of torchrun, and not spawn any.
        variables = pop_torchrun_variables()
        self._variables = variables if self._size > 1 else {}

    # Rank 0 ----------------------------------------------------------------------------------------

    def run_parent(self, program: Program) -> None:
        """Run the program. The other ranks end when it does."""
        self._peers = [*self._accept_peers()]
        self._top_level.watch_parent()
        launch_context.is_spawning_parent = self._size > 1
        try:
            with intercepting_spawn(self._on_call):
                program.run()
        finally:
            # After a failure, the launcher ends the other ranks. Their own exits would hide its cause.
            if launch_context.has_finished or not sys.exception():
                for peer in self._peers:
                    with suppress(ConnectionError):
                        peer.send(None)

    def _accept_peers(self) -> Iterator[Connection]:
        with socket.socket(socket.AF_UNIX) as listener:
            address = f"\0outlast.spawned.{secrets.token_hex(8)}"
            listener.bind(address)
            listener.listen(self._size)
            listener.settimeout(CONNECT_TIMEOUT_S)
            self._store.set(_ADDRESS_KEY, address)
            missing = self._size - 1
            while missing:
                with listener.accept()[0] as peer:
                    if is_same_user(peer):
                        missing -= 1
                        yield Connection(peer.detach())

    def _on_call(self, call: SpawnCall, start_children: Callable[[], Any]) -> Any:
        is_parent = os.getpid() == self._pid and not self._is_in_call
        if not (is_parent and call.is_replaceable and call.nprocs == self._size):
            return start_children()
        if self._size > 1 and os.environ.get("WORLD_SIZE", str(self._size)) != str(self._size):
            _reject_larger_job(f"the script spawns {self._size} children with WORLD_SIZE={os.environ['WORLD_SIZE']}")
        preparation = spawn.get_preparation_data("SpawnProcess")
        del preparation["outlast"]  # the hooks for a child that is no rank
        preparation["authkey"] = bytes(preparation["authkey"])  # with which a rank fetches the arguments' descriptors
        for peer in self._peers:
            peer.send(_Request(preparation, {**os.environ}, pickled(call)))
        # The function gets a copy of its arguments, as in a child.
        own_call = CallInSameProcess(call)
        with assigned(launch_context, "is_spawning_parent", False), self._top_level.hiding_parent(preparation):
            self._make_call(*own_call.load())
        try:
            for peer in self._peers:
                peer.recv_bytes()  # that has no limit, like the `join` that it replaces
        except (EOFError, ConnectionError):
            raise StorageError("another rank of this group has exited") from None
        return None

    # The other ranks -------------------------------------------------------------------------------

    def run_child(self) -> None:
        """Make each call that rank 0 sends, until its program has ended."""
        with self._connect() as parent:
            while request := _receive(parent):
                own = {name: value for name, value in os.environ.items() if name.startswith("OUTLAST_")}
                os.environ.clear()
                os.environ.update(request.environment | own)
                self._top_level.run_anew(request.preparation)
                self._make_call(*pickle.loads(request.call))  # noqa: S301 (see `_Request`)
                parent.send_bytes(b"")

    def _connect(self) -> Connection:
        with socket.socket(socket.AF_UNIX) as parent:
            parent.connect(self._store.get(_ADDRESS_KEY))
            if not is_same_user(parent):  # anybody on this host may write to the store
                raise StorageError("the socket of rank 0 belongs to another user")
            return Connection(parent.detach())

    # All ranks -------------------------------------------------------------------------------------

    def _make_call(self, fn: Callable[..., object], args: tuple[Any, ...]) -> None:
        """Call the function, and then release what a child would by exiting."""
        with self._as_child():
            try:
                call_as_program(fn, self.rank, *args)
            except SystemExit as e:
                if e.code:
                    raise
            launch_context.pending_end.close()
        if dist.is_initialized():
            dist.destroy_process_group()
        gc.collect()
        torch.cuda.empty_cache()

    @contextmanager
    def _as_child(self) -> Iterator[None]:
        """Context manager with this rank's variables, in which any rendezvous takes place in the launcher's store."""
        module: Any = sys.modules["torch.distributed.rendezvous"]
        handlers = module._rendezvous_handlers | dict.fromkeys(("env", "tcp", "file"), self._rendezvous)
        environment = {**os.environ}
        directory = Path.cwd()
        os.environ.update(self._variables)
        with replaced(module, "_rendezvous_handlers", handlers), assigned(self, "_is_in_call", True):
            yield
        if self.rank == 0:  # after an error, the launcher's code still needs to know the rank
            os.environ.clear()
            os.environ.update(environment)
            os.chdir(directory)

    def _rendezvous(self, url: str, timeout: timedelta | None = None) -> Iterator[tuple[Store, int, int]]:
        """Handle a rendezvous. The script's own port may be in use, and its own file may be left from before a kill."""
        query = dict(parse_qsl(urlparse(url).query))
        rank = int(query.get("rank") or os.environ.get("RANK", self.rank))
        size = int(query.get("world_size") or os.environ.get("WORLD_SIZE", self._size))
        if (rank, size) != (self.rank, self._size):
            child = f"child {self.rank} of the {self._size} that the script spawns"
            _reject_larger_job(f"{child} joins as rank {rank} of {size}")
        yield PrefixStore(f"outlast/spawned/{next(self._rendezvous_numbers)}", self._store), rank, size


def _reject_larger_job(found: str) -> NoReturn:
    reject(f"{found}: expected the same numbers, as on a single node. {OWN_RESUME_REMEDY}")


def _receive(parent: Connection) -> _Request | None:
    """Wait for the next request, or return None if the program has ended."""
    try:
        return parent.recv()
    except (EOFError, ConnectionError):  # rank 0 has failed
        wait_for_restart()
