"""The form in which a store holds a growing log. An object can't be appended to, so a large log has several chunks.

STORE/outputs/NAME                   the log's beginning, and all of it once the run has finished
STORE/outputs/_chunks/NAME/OFFSET    its continuation from a byte offset
"""

import shutil
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from outlast.core.store.client.remote_fs import RemoteFS
from outlast.launch.outputs.names import APPENDED, CHUNKS, FINISHED, PARTIAL
from outlast.utils.files.atomic_fs import unique_suffix


class Chunk(NamedTuple):
    """The byte range of an output that one object holds, and that object's name below `STORE/outputs`."""

    start: int
    end: int
    name: str


def chunk_name(name: str, start: int) -> str:
    """Return the name of the object that holds an output from an offset on."""
    return f"{CHUNKS}{name}/{start}" if start else name


def stored_outputs(objects: Mapping[str, int]) -> dict[str, list[Chunk]]:
    """Return the chunks of each output in order, given the sizes of all objects below `STORE/outputs`.

    Any file but a large log has one chunk. Chunks that add nothing or that follow a gap are omitted.
    """
    outputs = dict[str, list[Chunk]]()
    continuations = defaultdict[str, list[Chunk]](list)
    for key, size in objects.items():
        name, _, start = key.removeprefix(CHUNKS).rpartition("/")
        if key.startswith(CHUNKS) and start.isdecimal():
            continuations[name].append(Chunk(int(start), int(start) + size, key))
        elif not key.startswith((APPENDED, CHUNKS, FINISHED, PARTIAL)):
            outputs[key] = [Chunk(0, size, key)]
    for name, chunks in outputs.items():
        for chunk in sorted(continuations[name]):
            if chunk.start <= chunks[-1].end < chunk.end:
                chunks.append(chunk)
    return outputs


def fetch_outputs(
    remote: RemoteFS, outputs: Mapping[str, Sequence[Chunk]], staging: Path, on_done: Callable[[str, Path], object]
) -> None:
    """Download outputs, and join their chunks. The driver's errors propagate.

    Args:
        remote: The directory `outputs` of a store.
        outputs: A part of the result of `stored_outputs`, in the order in which to download it.
        staging: A directory for the files.
        on_done: Called in another thread with the name and the file of each output, as soon as that is complete.
    """
    files = {chunk.name: staging / unique_suffix() for chunks in outputs.values() for chunk in chunks}
    completed_by = {chunks[-1].name: name for name, chunks in outputs.items()}

    def join(key: str) -> None:
        if name := completed_by.get(key):
            first = files[outputs[name][0].name]
            with first.open("r+b") as joined:
                for chunk in outputs[name][1:]:
                    joined.seek(chunk.start)
                    with files[chunk.name].open("rb") as file:
                        shutil.copyfileobj(file, joined)
                    files[chunk.name].unlink()
            on_done(name, first)

    remote.get_files(files, join)
