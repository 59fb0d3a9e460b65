"""The ranks of one replica group, and the collectives through which they reach the same decisions.

Any decision that depends on something only one rank observes (a signal, a clock, a file, an error) goes through these
calls, so that all ranks of a group follow the same control flow. Values are sent as JSON, never pickled.
"""

import copy
import json
import re
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import AbstractContextManager, nullcontext
from datetime import timedelta
from typing import Any, cast

import torch
import torch.distributed as dist
import xxhash
from torch import Tensor
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh

from outlast.core.parallel.collectives import set_timeout
from outlast.core.parallel.mesh import MeshLayout
from outlast.errors import EXIT_OK, ConfigError, StoppedError, StorageError, UserError
from outlast.utils.background import run_cancellable, run_into_future
from outlast.utils.host.cpu_cores import deprioritize_gloo_threads
from outlast.utils.host.sockets import raise_open_file_limit
from outlast.utils.messages.credentials import excerpt
from outlast.utils.processes.rank_env import RankEnv

_SHORT_BYTES = 256
"""The size in bytes up to which a value is gathered directly, instead of its hash. Most values in a step fit."""


class RankZeroFailedError(Exception):
    """Raised on the other ranks when a call that rank 0 made on behalf of the group failed."""


class Ranks:
    """The ranks of this process's replica group, with collectives for small values.

    Every rank must call each method together. A single-rank group needs no rendezvous and runs no collectives.

    Args:
        seat: This process's rank and world size. An already initialized default process group is reused.
        device: The device that holds this rank's part of the model.
        wait_s: The timeout of collectives within the group.

    Raises:
        StorageError: The rendezvous with the other ranks failed.
    """

    def __init__(self, seat: RankEnv | None = None, device: torch.device | None = None, wait_s: float = 600.0) -> None:
        self.rank, self.size = (seat.rank, seat.size) if seat else (0, 1)
        self.device = device or torch.device("cpu")
        self.mesh: DeviceMesh | None = None
        self.layout: MeshLayout | None = None
        """How the ranks divide each microbatch and the model, if a user's program has passed its own mesh."""
        self.group: dist.ProcessGroup | None = None
        """The process group that these methods use; None for the default one."""
        self._timeout = timedelta(seconds=wait_s)
        self._broadcast_bytes = _SHORT_BYTES
        if self.size == 1:
            return
        raise_open_file_limit(self.size)
        if dist.is_initialized():
            if dist.get_world_size() != self.size:
                raise ConfigError(
                    f"torch's process group has {dist.get_world_size()} ranks: expected {self.size}, the size of this "
                    "replica group; call init_process_group() without overriding rank or world_size"
                )
            self.group = self.apart().group
            return
        from outlast.core.parallel.rendezvous import join_rendezvous  # a single rank needs none

        backend = "gloo"
        device_id = None
        if self.device.type == "cuda":
            from outlast.core.parallel.torch_versions import has_nccl2

            backend = "cpu:gloo,cuda:nccl"
            device_id = self.device if has_nccl2() else None
        try:
            dist.init_process_group(
                backend,
                store=join_rendezvous(self.rank, self.size, wait_s),
                rank=self.rank,
                world_size=self.size,
                timeout=self._timeout,
                device_id=device_id,
            )
            self.mesh = init_device_mesh(self.device.type, (self.size,), mesh_dim_names=("dp_shard",))
        except (RuntimeError, ValueError) as e:
            raise StorageError(f"rendezvous of the {self.size} ranks of this group failed: {first_line(e)}") from None
        deprioritize_gloo_threads()

    def apart(self) -> "Ranks":
        """Return a copy of this object with its own Gloo process group, for collectives in another thread.

        All ranks call this together.
        """
        other = copy.copy(self)
        if self.size > 1:
            other.group = cast("dist.ProcessGroup", dist.new_group(backend="gloo", timeout=self._timeout))
            deprioritize_gloo_threads()
        return other

    def disband(self) -> None:
        """Let each rank make the later calls on its own, because the script may destroy its process groups."""
        self.size = 1

    def extend_timeout(self, seconds: float) -> None:
        """Let collectives wait at least this long. A process group that a script created keeps its own timeout."""
        self._timeout = max(self._timeout, timedelta(seconds=seconds))
        if self.size > 1:
            for group in (self.group or dist.group.WORLD, *(self.mesh.get_all_groups() if self.mesh else ())):
                assert group is not None
                set_timeout(group, self._timeout)

    def sum_(self, tensor: Tensor) -> None:
        """All-reduce a small tensor in place, by summation."""
        if self.size > 1:
            dist.all_reduce(tensor, group=self.group)

    def max_(self, tensor: Tensor) -> None:
        """All-reduce a small integer tensor in place, to the maximum of each element."""
        if self.size > 1:
            dist.all_reduce(tensor, dist.ReduceOp.MAX, self.group)

    def any(self, flag: bool) -> bool:
        """Return whether `flag` is true on any rank."""
        if self.size == 1:
            return flag
        count = torch.tensor([int(flag)], device="cpu")
        dist.all_reduce(count, group=self.group)
        return bool(count.item())

    def all[T](self, value: T) -> list[T]:
        """All-gather a JSON-serializable value, and return the values in rank order. Equal ones are one object.

        A long value is sent once, however many ranks have it.
        """
        if self.size == 1:
            return [value]
        text = json.dumps(value).encode()
        label = text if len(text) <= _SHORT_BYTES else f"#{xxhash.xxh3_128_hexdigest(text)}#{len(text)}".encode()
        own = label.ljust(_SHORT_BYTES)
        rows = torch.empty(self.size, _SHORT_BYTES, dtype=torch.uint8, device="cpu")
        dist.all_gather([*rows], _to_tensor(own), group=self.group)
        labels = [row.tobytes() for row in rows.numpy()]
        values = {each: json.loads(each) for each in {*labels} if not each.startswith(b"#")}
        if sizes := {each: int(each.split(b"#")[2]) for each in labels if each not in values}:
            sent = own if labels.index(own) == self.rank else None
            texts = _to_tensor(b"".join(text if each == sent else bytes(size) for each, size in sizes.items()))
            self.sum_(texts)
            values |= zip(sizes, map(_decode, texts.split([*sizes.values()])), strict=True)
        return [values[each] for each in labels]

    def all_bytes(self, data: bytes) -> list[bytes]:
        """All-gather byte strings of any lengths, and return them in rank order."""
        sizes = self.all(len(data))
        if self.size == 1 or not any(sizes):
            return [data] * self.size
        self.sum_(joined := _to_tensor(b"".join(data if r == self.rank else bytes(n) for r, n in enumerate(sizes))))
        return [part.numpy().tobytes() for part in joined.split(sizes)]

    def by_stage[T](self, value: T) -> list[T]:
        """Return the JSON-serializable value that the first rank of each pipeline stage has passed, in stage order."""
        if self.layout is None or self.layout.size("pp") == 1:
            return [self.first(value)]
        values = self.all([self.layout.stage, value] if self.rank == self.layout.stage_ranks[0] else None)
        return [cast("T", pair[1]) for pair in sorted(filter(None, values), key=lambda pair: cast("int", pair[0]))]

    def error(self, text: str) -> str:
        """Share errors among the ranks: return the message of the lowest rank that has one, or "" if none has.

        Ranks without an error must call this too, with "".
        """
        return next((f"rank {r}: {e}" if self.size > 1 else e for r, e in enumerate(self.all(text)) if e), "")

    def first[T](self, value: T) -> T:
        """Broadcast a JSON-serializable value from rank 0, and return it."""
        return self.wait_first(lambda: value)

    def have_first(self, call: Callable[[], None], stopping: Callable[[], bool], why: str) -> None:
        """Run a slow, cancellable call on rank 0, and raise its `UserError`, if any, on all ranks.

        Args:
            call: Runs on rank 0 only.
            stopping: Returns whether a stop was requested, in which case the call is abandoned.
            why: What the call is waiting for, for the message after a stop.

        Raises:
            UserError: The call raised it.
            StoppedError: A stop was requested.
        """

        def stopped() -> Exception | None:
            return StoppedError(f"stopped as asked while waiting for {why}") if stopping() else None

        self.check_first(lambda: run_cancellable(call, stopped))

    def check_first(
        self, call: Callable[[], object], patience: Callable[[], AbstractContextManager[None]] = nullcontext
    ) -> None:
        """Run a slow call on rank 0, and raise its `UserError`, if any, on all ranks. See `wait_first`."""

        def run_call() -> list[Any]:
            try:
                call()
            except UserError as e:
                return [e.exit_code, str(e)]
            return [EXIT_OK, ""]

        code, text = self.wait_first(run_call, patience=patience)
        if text:
            raise next((kind for kind in (StorageError, StoppedError) if kind.exit_code == code), UserError)(text)

    def wait_first[T](
        self,
        call: Callable[[], T],
        beat_s: float = 1.0,
        patience: Callable[[], AbstractContextManager[None]] = nullcontext,
    ) -> T:
        """Run a slow call on rank 0, and broadcast its JSON-serializable result.

        Rank 0 broadcasts keep-alive messages meanwhile, so that the other ranks' collectives don't time out.

        Args:
            call: Runs on rank 0 only, and must not raise.
            beat_s: The interval between keep-alive messages.
            patience: Returns a context manager that the other ranks enter around each wait for a message.
        """
        if self.size == 1:
            return call()
        result = list[T]()
        text = b""
        if self.rank == 0:
            caller = threading.Thread(target=lambda: result.append(call()), daemon=True)
            caller.start()
            caller.join(beat_s)
            while caller.is_alive():
                self._broadcast(b"")
                caller.join(beat_s)
            self._broadcast(json.dumps(result[0]).encode())
            return result[0]
        while not text:
            with patience():
                text = self._broadcast(b"")
        return json.loads(text)

    def _broadcast(self, text: bytes) -> bytes:
        """Return rank 0's bytes. It takes one collective, unless they are much longer than the previous ones."""
        size = self._broadcast_bytes
        message = _to_tensor((len(text).to_bytes(8) + text).ljust(size)[:size])
        dist.broadcast(message, 0, group=self.group)
        end = 8 + int.from_bytes((received := message.numpy().tobytes())[:8])
        if end > size:
            dist.broadcast(rest := _to_tensor(text[size - 8 :].ljust(end - size)), 0, group=self.group)
            received += rest.numpy().tobytes()
        self._broadcast_bytes = max(end + end // 4, size - size // 8, _SHORT_BYTES)
        return received[8:end]

    def by_first[T](self, call: Callable[[], T], patience: Callable[[], AbstractContextManager[Any]]) -> T | None:
        """Run a slow call on rank 0 while the other ranks wait. Return its result on rank 0, and None elsewhere.

        Args:
            call: Runs on rank 0 only.
            patience: See `wait_first`.

        Raises:
            Exception: The call's exception on rank 0, and `RankZeroFailedError` on the other ranks.
        """
        future: Future[T] = Future()

        def attempt() -> str:
            run_into_future(future, call)
            return first_line(error) if (error := future.exception()) else ""

        message = self.wait_first(attempt, patience=patience)
        if self.rank == 0:
            return future.result()
        if message:
            raise RankZeroFailedError(message)
        return None

    def close(self) -> None:
        """Wait for all ranks, then destroy the process group."""
        if self.size > 1:
            dist.barrier()
            dist.destroy_process_group()


def first_line(error: BaseException) -> str:
    """Return the first line of an exception's message, without source paths or speculative causes. Never empty."""
    line = next((line for line in str(error).splitlines() if line.strip()), type(error).__name__).strip()
    return excerpt(re.sub(r"\[/\S+\]\s*|\. This is typically caused by.*", "", line), 200) or type(error).__name__


def _to_tensor(data: bytes) -> Tensor:
    return torch.frombuffer(bytearray(data), dtype=torch.uint8)


def _decode(data: Tensor) -> Any:
    return json.loads(bytes(data.numpy()))
