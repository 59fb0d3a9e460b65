"""Sending checkpoint files between the ranks of a group whose hosts don't share a disk.

Rank 0's host holds the complete checkpoints, and exchanges them with the store.
"""

from collections.abc import Collection, Sequence
from contextlib import ExitStack, suppress
from io import FileIO
from pathlib import Path

import torch
import torch.distributed as dist

from outlast.core.parallel import Ranks
from outlast.core.run_dir.checkpoint_files import MANIFEST, checkpoint_path
from outlast.utils.files.atomic_fs import staging_dir
from outlast.utils.processes.rank_env import RankEnv

CHUNK_BYTES = 16 << 20


def send_to_first_rank(ranks: Ranks, paths: Sequence[Path], directory: Path) -> str:
    """Copy each rank's files to a directory of rank 0. Return this rank's error, or "". All ranks call this."""
    errors = [
        _copy(ranks, source, [0], Path(path), size, directory)
        for source, files in enumerate(ranks.all([(str(path), path.stat().st_size) for path in paths]))
        for path, size in files
    ]
    return max(errors, default="")


def local_copy(ranks: Ranks, run_dir: Path, step: int, cleanup: ExitStack) -> tuple[Path, str]:
    """Give each host that lacks rank 0's checkpoint a temporary copy. All ranks call this together.

    Returns:
        The run directory from which this rank reads the checkpoint, and this rank's error or "". `cleanup` deletes it.
    """
    env = RankEnv.from_env()
    path = checkpoint_path(run_dir, step)
    manifest = ""
    files = list[tuple[str, int]]()
    if not 0 < env.local_size < ranks.size:
        return run_dir, ""
    with suppress(OSError, ValueError):  # verifying the checkpoint reports it
        files = [(str(file), file.stat().st_size) for file in path.iterdir()]
        manifest = (path / MANIFEST).read_text()  # last, since a manifest says that the files can be copied
    expected, files = ranks.first((manifest, files))
    copy = ""
    errors = list[str]()
    if expected and manifest != expected and not ranks.rank % env.local_size:
        try:
            copy = str(cleanup.enter_context(staging_dir(run_dir / "received")))
            checkpoint_path(copy, step).mkdir(parents=True)
        except OSError as e:
            errors.append(f"{run_dir}: {e.strerror}")
    copies = ranks.all(copy)
    if targets := [rank for rank, each in enumerate(copies) if each]:
        errors += [_copy(ranks, 0, targets, Path(file), size, checkpoint_path(copy, step)) for file, size in files]
    return Path(copies[ranks.rank - ranks.rank % env.local_size] or run_dir), max(errors, default="")


def _copy(ranks: Ranks, source: int, targets: Collection[int], path: Path, size: int, directory: Path) -> str:
    """Copy one rank's file to a directory of others. Return this rank's error, or "", once all ranks are done."""
    is_source = ranks.rank == source
    error = ""
    path = path if is_source else directory / path.name
    for start in range(0, size, CHUNK_BYTES) if is_source or ranks.rank in targets else ():
        chunk = torch.empty(min(CHUNK_BYTES, size - start), dtype=torch.uint8, device="cpu")
        if not is_source:
            dist.recv(chunk, source, ranks.group)
        try:
            with FileIO(path, "r" if is_source else "a") as file:
                file.seek(start)
                if (file.readinto if is_source else file.write)(chunk.numpy().data) != len(chunk):
                    error = f"{path} was copied only in part"
        except OSError as e:  # the transfer continues, because the other rank waits for it
            error = f"{path}: {e.strerror}"
        for target in targets if is_source else ():
            dist.send(chunk, target, ranks.group)
    ranks.any(False)  # so that no rank waits for longer than one file takes
    return error
