"""Atomic writing of one checkpoint, in which each rank writes its shards, and pruning of older checkpoints."""

import json
import math
import os
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from threading import Thread
from typing import Any

from torch import Tensor
from torch.distributed.checkpoint.api import CheckpointException

from outlast.config import Settings, kept_toml
from outlast.core.checkpoint import retention
from outlast.core.checkpoint.host_buffer import HostBuffer
from outlast.core.checkpoint.tensor_files import CheckpointTensors
from outlast.core.events import seconds_since
from outlast.core.lifecycle.commit_id import CommitId
from outlast.core.parallel import Ranks, first_line
from outlast.core.parallel.devices import set_thread_device
from outlast.core.run_dir import checkpoint_files
from outlast.errors import StorageError, UserError
from outlast.utils.files.atomic_fs import install_dir, staging_dir, writer_progress
from outlast.utils.files.own_writes import own_writes

STALLED_S = 600.0
"""Seconds for which a checkpoint's files may fail to grow before nothing waits for the write. That includes reading
them back and syncing them."""


class CheckpointWriter:
    """Writes one checkpoint at a time. Its collectives have their own process group, apart from those of training.

    Args:
        ranks: The ranks of this group.
        damaged: The steps whose checkpoints on disk are unusable. One that is written again is removed from it.
        in_use: The steps of the checkpoints that must not be pruned yet.
        on_written: Called by the writing thread once a checkpoint is complete.

    Attributes:
        buffer: The memory for this rank's one copy of its state, which heals use too.
        running: The write that has been started and not collected, if any.
        num_bytes: The size of the last checkpoint, or an estimate.
        pause_s: Seconds for which it paused training.
        capture_s: The part of those before its write began.
        write_s: Seconds that writing it took.
        holds_back: Whether the checkpoints that are started from now on count only after `install_held`.
    """

    def __init__(
        self, ranks: Ranks, damaged: set[int], in_use: set[int], on_written: Callable[["WriterThread"], None]
    ) -> None:
        self._ranks = ranks
        self._damaged = damaged
        self._in_use = in_use
        self._on_written = on_written
        # Created now: this needs torchrun's store, which may be gone by the first checkpoint.
        self._writer_ranks = ranks.apart()
        self.buffer = HostBuffer(ranks.device)
        self.running: WriterThread | None = None
        self.num_bytes = 0
        self.pause_s = 0.0
        self.capture_s = 0.0
        self.write_s = 0.0
        self.holds_back = False
        self._held: WriterThread | None = None
        self._examination_s = 0.0

    def estimate_size(self, state: Mapping[str, Tensor]) -> int:
        """Return the bytes of a checkpoint of some tensors, and use that as `num_bytes` until one has been written."""
        self.num_bytes = sum(t.numel() * t.itemsize for t in state.values())
        return self.num_bytes

    @contextmanager
    def examining(self) -> Iterator[None]:
        """Context manager in which a front end finds each step's state. That counts as part of a checkpoint's pause."""
        started = time.perf_counter()
        yield
        self._examination_s = time.perf_counter() - started

    def start(
        self,
        config: Settings,
        step: int,
        get_state: Callable[[], tuple[Mapping[str, Tensor], Mapping[str, Any]]],
        is_last: bool,
    ) -> None:
        """Write a checkpoint in the background from a copy in host memory, or at once, as `async_mode` says.

        The last state no longer changes, so it needs no copy. It is always written in the background, so that the
        caller can enforce its deadline.
        """
        started = time.perf_counter() - self._examination_s
        growth_s = self.buffer.growth_s
        state, metadata = get_state()
        is_async = config.checkpoint.async_mode == "async"
        tensors = CheckpointTensors(state, self.buffer if is_async and not is_last else None)
        self.running = write = WriterThread(
            config, self._writer_ranks, step, tensors, metadata, self._damaged, self._in_use, self._on_written
        )
        if self.holds_back:
            write.directory = checkpoint_files.held_dir(config.job.run_dir)
            self._held = write
        write.blocked_s = seconds_since(started)
        self.capture_s = write.blocked_s - (self.buffer.growth_s - growth_s)
        if is_async or is_last:
            write.start()
        else:
            write.run()
        self.pause_s = time.perf_counter() - started - (self.buffer.growth_s - growth_s)

    def install_held(self) -> None:
        """Make the checkpoint that was held back the run's newest, if there is one. Only rank 0 calls this.

        Raises:
            StorageError: It can't be moved into place.
        """
        if self._held:
            self._held.install()

    def collect(self) -> tuple[CommitId, str]:
        """Return the commit of the write that has ended on all ranks, and the error of any rank or ""."""
        write, self.running = self.running, None
        assert write
        if error := self._ranks.error(write.error):
            self._writer_ranks = self._ranks.apart()  # a collective that has failed leaves its process group broken
        else:
            self.num_bytes = write.num_bytes
            self.write_s = write.duration_s
        return CommitId(write.step, write.metadata.get("round", 0)), error


class WriterThread(Thread):
    """A daemon thread that writes this rank's part of one checkpoint. An interrupted write never becomes visible.

    Once the checkpoint is complete, the thread calls `on_written`, so that nothing waits for the running step.
    """

    def __init__(
        self,
        config: Settings,
        ranks: Ranks,
        step: int,
        state: CheckpointTensors,
        metadata: Mapping[str, Any],
        damaged: set[int],
        in_use: set[int],
        on_written: Callable[["WriterThread"], None] = lambda _: None,
    ) -> None:
        super().__init__(name=f"checkpoint of step {step}", daemon=True)
        self.config = config
        self.ranks = ranks
        self.step = step
        self._on_written = on_written
        self.state = state
        self.metadata = metadata
        self.damaged = damaged
        self.in_use = in_use
        self.directory: Path | None = None
        """Takes the place of the run directory until `install`, if the checkpoint is held back."""
        self.blocked_s = self.duration_s = 0.0
        """Seconds for which the checkpoint write blocked training, and seconds that it took in total."""
        self.num_bytes = 0
        self.error = ""
        """The error message if the write failed, or ""."""
        self._progress = 0
        self._progressed_at = time.monotonic()
        self._looked_at = time.monotonic()

    def has_stalled(self) -> bool:
        """Return whether repeated calls have seen no growth of the checkpoint's files for `STALLED_S`."""
        now = time.monotonic()
        if now - self._looked_at > 1:
            self._looked_at = now
            progress = writer_progress(checkpoint_files.checkpoints_dir(self.config.job.run_dir))
            if progress != self._progress:
                self._progress = progress
                self._progressed_at = now
        return now - self._progressed_at > STALLED_S

    def wait_while_progressing(self) -> None:
        """Wait until the write has ended or stalled."""
        while self.is_alive() and not self.has_stalled():
            self.join(1)

    def run(self) -> None:
        """Write this rank's part of the checkpoint, then delete the older checkpoints that are no longer kept."""
        started = time.perf_counter()
        run_dir = self.directory or self.config.job.run_dir
        try:
            set_thread_device(self.ranks.device)  # the final state isn't staged, so it may be on the GPU
            texts = {
                "state.json": json.dumps(dict(self.metadata), indent=1, sort_keys=True) + "\n",
                "config.toml": kept_toml(self.config),
            }
            self.num_bytes = write_checkpoint_files(run_dir, self.step, self.state, texts, self.ranks)
            if self.ranks.rank == 0 and not self.directory:
                self._prune_older()
        except Exception as e:  # training continues after any failure, which the manager reports
            self.error = error_message(e)
            with suppress(OSError, UserError):
                if self.ranks.rank == 0 and self._free_disk_space():
                    self.error += "; older checkpoints were removed to free disk space"
        self.state.release()
        self.duration_s = seconds_since(started)
        if not (self.error or self.directory):
            self._announce()

    def install(self) -> None:
        """Move a checkpoint that was held back into the run directory. Raises `StorageError` if that fails."""
        assert self.directory
        final = checkpoint_files.checkpoint_path(self.config.job.run_dir, self.step)
        try:
            install_dir(checkpoint_files.checkpoint_path(self.directory, self.step), final, checkpoint_files.MANIFEST)
            self._prune_older()
        except OSError as e:
            raise StorageError(f"{final} can't be written: {error_message(e)}") from None
        self._announce()

    def _announce(self) -> None:
        self.damaged.discard(self.step)
        self._on_written(self)

    def _prune_older(self) -> None:
        self._prune(self.step, self.config.checkpoint.keep_latest_k, self.metadata.get("retained", ()))

    def _prune(self, newest: int, keep: int, retained: Sequence[Sequence[int]] = ()) -> None:
        """Remove the checkpoints that the retention policy drops. See `retention.superseded`."""
        settings = self.config.checkpoint
        run_dir = self.config.job.run_dir
        best = None
        if settings.keep_best:
            steps = checkpoint_files.complete_steps(run_dir, self.damaged)
            checkpoints = {step: checkpoint_files.read_metadata(run_dir, step) or {} for step in steps}
            best = retention.best_step(checkpoints, self.metadata["losses"])
        trusted = self.metadata.get("trusted")
        retention.prune(run_dir, newest, keep, settings.keep_every, best, self.damaged, self.in_use, trusted, retained)

    def _free_disk_space(self) -> bool:
        """If the disk is full, prune checkpoints as if `keep_latest_k` were 1. Return whether any was removed."""
        run_dir = self.config.job.run_dir
        size = sum(self.state.sizes.values())
        if not self.config.checkpoint.keep_latest_k or free_bytes(run_dir) > 1.05 * size + _METADATA_BYTES:
            return False
        steps = checkpoint_files.checkpoint_steps(run_dir)
        newest = next(checkpoint_files.complete_steps(run_dir, self.damaged), None)
        if newest is not None:
            self._prune(newest, 1)
        return len(checkpoint_files.checkpoint_steps(run_dir)) < len(steps)


_METADATA_BYTES = 1 << 16
"""Approximate size in bytes of a checkpoint's metadata files."""


def free_bytes(directory: str | Path) -> float:
    """Return the free bytes on a directory's file system, or infinity if it reports no size, as network disks may."""
    stats = os.statvfs(directory)
    return stats.f_bavail * stats.f_frsize if stats.f_blocks else math.inf


@own_writes()  # a rank may write into the run directory of rank 0's host, which its own host doesn't know
def write_checkpoint_files(
    run_dir: str | Path,
    step: int,
    state: Mapping[str, Tensor] | CheckpointTensors,
    texts: Mapping[str, str],
    ranks: Ranks,
) -> int:
    """Write a checkpoint atomically. All ranks of a group call this together, and each writes its shards.

    Args:
        run_dir: The run directory. Ranks that don't see rank 0's send it their files.
        step: The number of committed steps.
        state: The tensors from `named_state`, which must not change during the write, or a staged copy of them.
        texts: The contents of the small files beside the tensors, by file name.
        ranks: The ranks of this group, with a process group that no other thread uses.

    Returns:
        The number of bytes written.

    Raises:
        StorageError: The checkpoint can't be written. Existing checkpoints are untouched.
    """
    final = checkpoint_files.checkpoint_path(run_dir, step)
    directory = ""
    error = ""
    files: dict[str, dict[str, Any]] = {}
    with ExitStack() as cleanup:  # on exit, removes an unfinished staging directory
        if ranks.rank == 0:
            try:
                directory = str(cleanup.enter_context(staging_dir(final)))
            except OSError as e:
                error = error_message(e)
        own = Path(directory := ranks.first(directory))
        try:
            own = own if not directory or own.is_dir() else cleanup.enter_context(staging_dir(final))
        except OSError as e:
            error = error_message(e)
        if not ranks.any(bool(error)):
            unshared = list[Path]()
            try:
                tensors = state if isinstance(state, CheckpointTensors) else CheckpointTensors(state)
                paths = tensors.write(own, ranks)
                files = {path.name: checkpoint_files.manifest_entry(path) for path in paths}
                unshared = paths if ranks.rank and own != Path(directory) else []
            except (Exception, CheckpointException) as e:
                error = error_message(e)
            if ranks.size > 1:
                from outlast.core.checkpoint.between_hosts import send_to_first_rank

                error = max(error, send_to_first_rank(ranks, unshared, Path(directory)))
        error = ranks.error(error)
        files = {name: entry for rank_files in ranks.all(files) for name, entry in rank_files.items()}
        if ranks.rank == 0 and not error:
            try:
                for name, text in texts.items():
                    (Path(directory) / name).write_text(text, encoding="utf-8")
                    files[name] = checkpoint_files.manifest_entry(Path(directory) / name)
                checkpoint_files.install(Path(directory), run_dir, step, files)
            except OSError as e:
                error = error_message(e)
        error = ranks.first(error)
    if error:
        raise StorageError(f"{final} can't be written: {error}")
    return sum(f["bytes"] for f in files.values())


def error_message(error: BaseException) -> str:
    """Return a one-line message for an error, unwrapping a `CheckpointException`."""
    if isinstance(error, CheckpointException):
        error = next(iter(error.failures.values()))[0]
    return getattr(error, "strerror", None) or first_line(error)
