"""Makes TensorBoard show each step of a run once, whichever processes have written its event files.

TensorBoard reads a directory's files in the order of their names, and discards the end of a curve whenever it meets an
earlier step. A file's name normally has the second in which it was created. Here, it has the microsecond at which the
group became the leader, and a group that leads again starts a new file. The files of a process that hasn't led come
first, so that what a restarted script logs before training can't discard anything.

A resume cuts the earlier files back to its checkpoint. A TensorBoard that has already read further drops those steps
when it meets them again. A purge event would do harm, because it has one step for all curves, although one of them may
count batches and another epochs.
"""

import copy
import functools
import inspect
import itertools
import os
import re
import socket
import time
import weakref
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import xxhash

from outlast.core.engine.leadership import leadership
from outlast.launch.outputs.journal import note
from outlast.launch.outputs.records import Role
from outlast.utils.files import writer_hooks
from outlast.utils.files.own_writes import own_writes
from outlast.utils.import_hooks import when_imported

_TIME_IN_NAME = re.compile(r"(?<=tfevents\.)\d+(?=[^/]*$)")
_DISCARDED = -1
"""Stands for the time at which a writer's group became the leader, so that its next event starts a new file."""
_file_numbers = itertools.count()
_writers = weakref.WeakKeyDictionary[Any, Callable[[Any], None]]()
"""The `EventFileWriter`s of local files, each with the function that writes its queue."""
_unrecorded_files = list[Path]()
"""The event files that this process has created since its last checkpoint."""


@functools.cache
def order_event_files() -> None:
    """Apply all this to every writer of `torch.utils.tensorboard` or tensorboardX that is created from now on."""
    when_imported("tensorboard.summary.writer.event_file_writer", _patch_tensorboard)
    when_imported("tensorboardX.event_file_writer", _patch_tensorboardx)
    writer_hooks.flush_hooks.append(_on_checkpoint)
    writer_hooks.arrival_hooks.append(_on_arrival)


def share_default_dirs(first_value: Callable[[str, str], str]) -> None:
    """Give a `SummaryWriter` without a directory the one that it had in the run's first process.

    Args:
        first_value: Given a name and this process's value, returns that of the first process.
    """
    counts = Counter[str]()

    def default_dir(comment: str) -> str:
        counts[comment] += 1
        name = f"tensorboard-{xxhash.xxh32_hexdigest(comment.encode())}-{counts[comment]}"
        time_and_host = first_value(name, f"{time.strftime('%b%d_%H-%M-%S')}_{socket.gethostname()}")
        return f"runs/{Path(time_and_host).name}{comment}"

    def patch(module: Any) -> None:
        initialize = module.SummaryWriter.__init__
        signature = inspect.signature(initialize)
        parameters = [name for name in ("logdir", "log_dir") if name in signature.parameters]

        @functools.wraps(initialize)
        def initialize_shared(*args: Any, **kwargs: Any) -> None:
            call = signature.bind(*args, **kwargs)
            if not any(map(call.arguments.get, parameters)):
                call.arguments[parameters[0]] = default_dir(call.arguments.get("comment", ""))
            initialize(*call.args, **call.kwargs)

        module.SummaryWriter.__init__ = initialize_shared

    when_imported("torch.utils.tensorboard.writer", patch)
    when_imported("tensorboardX.writer", patch)


def _on_checkpoint() -> None:
    _write_queues()
    while _unrecorded_files:
        if (path := _unrecorded_files.pop()).is_file():
            path.open("ab").close()  # so that the journal of writes has it as a log, even if it has no event yet


@own_writes()
def _on_arrival() -> None:
    _write_queues()
    for writer in [*_writers]:
        writer._outlast_began_us = _DISCARDED
    while _unrecorded_files:
        with suppress(OSError):
            _unrecorded_files.pop().unlink()


def _write_queues() -> None:
    for writer, write_queue in [*_writers.items()]:
        with suppress(Exception):  # it is closed, or has failed, which the program's next call reports
            write_queue(writer)


def _patch_tensorboard(module: Any) -> None:
    _patch_writer(module.EventFileWriter, module.EventFileWriter.flush)
    _patch_file_name(module.EventFileWriter)


def _patch_tensorboardx(module: Any) -> None:
    def write_queue(writer: Any) -> None:
        # Its `flush` ignores the queue, which the thread empties before it stops.
        if not writer._closed:
            writer._worker.stop()
            writer._closed = True
            writer.reopen()
            writer.flush()

    _patch_writer(module.EventFileWriter, write_queue)
    _patch_file_name(module.EventsWriter)


def _patch_writer(writer_class: Any, write_queue: Callable[[Any], None]) -> None:
    initialize = writer_class.__init__
    add_event = writer_class.add_event

    @functools.wraps(initialize)
    def open_file(writer: Any, *args: Any, **kwargs: Any) -> None:
        writer._outlast_arguments = (args, kwargs)
        writer._outlast_began_us = leadership.began_us
        initialize(writer, *args, **kwargs)
        if "://" not in str(writer.get_logdir()):
            _writers[writer] = write_queue

    @functools.wraps(add_event)
    def add_to_current_file(writer: Any, event: Any) -> None:
        if getattr(writer, "_outlast_began_us", None) not in (None, leadership.began_us):
            earlier = copy.copy(writer)
            (args, kwargs) = writer._outlast_arguments
            writer.__init__(*args, **kwargs)
            earlier.close()  # last, because another thread may flush the writer meanwhile
        add_event(writer, event)

    writer_class.__init__ = open_file
    writer_class.add_event = add_to_current_file


def _patch_file_name(owner_class: Any) -> None:
    def set_file_name(owner: Any, name: str) -> None:
        name = vars(owner)["_file_name"] = _TIME_IN_NAME.sub(_next_timestamp(), name, count=1)
        if "://" not in name:
            _unrecorded_files.append(path := Path(os.path.abspath(name)))  # noqa: PTH100 (as the journal spells it)
            note(Role(str(path), "result"))  # even before training, because no later start replaces it

    owner_class._file_name = property(lambda owner: vars(owner)["_file_name"], set_file_name)


def _next_timestamp() -> str:
    """Return the time in the name of a new file. As text, it also sorts correctly among the usual times in seconds."""
    if not leadership.began_us:
        return f"0{time.time_ns() // 1000}"
    return str(leadership.began_us + next(_file_numbers))
