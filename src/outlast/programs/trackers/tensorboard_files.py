"""Makes TensorBoard read a run's event files in the order in which their writers have led.

TensorBoard reads a directory's files in the order of their names, and discards the end of a curve whenever it meets an
earlier step. A file's name normally has the second in which it was created. Here, it has the microsecond at which the
group became the leader, and a group that leads again starts a new file. The files of a process that hasn't led come
first, so that what a restarted script logs before training can't discard anything.
"""

import copy
import functools
import itertools
import re
import time
from typing import Any

from outlast.core.engine.leadership import leadership
from outlast.utils.import_hooks import when_imported

_TIME_IN_NAME = re.compile(r"(?<=tfevents\.)\d+(?=[^/]*$)")
_file_numbers = itertools.count()


@functools.cache
def order_event_files() -> None:
    """Apply that order to every `torch.utils.tensorboard.SummaryWriter` that this process creates from now on."""
    when_imported("tensorboard.summary.writer.event_file_writer", lambda module: _patch(module.EventFileWriter))


def _patch(writer_class: Any) -> None:
    initialize = writer_class.__init__
    add_event = writer_class.add_event

    @functools.wraps(initialize)
    def open_file(writer: Any, *args: Any, **kwargs: Any) -> None:
        writer._outlast_arguments = (args, kwargs)
        writer._outlast_began_us = leadership.began_us
        initialize(writer, *args, **kwargs)

    @functools.wraps(add_event)
    def add_to_current_file(writer: Any, event: Any) -> None:
        if getattr(writer, "_outlast_began_us", None) not in (None, leadership.began_us):
            earlier = copy.copy(writer)
            (args, kwargs) = writer._outlast_arguments
            writer.__init__(*args, **kwargs)
            earlier.close()  # last, because another thread may flush the writer meanwhile
        add_event(writer, event)

    def set_file_name(writer: Any, name: str) -> None:
        vars(writer)["_file_name"] = _TIME_IN_NAME.sub(_next_timestamp(), name, count=1)

    writer_class.__init__ = open_file
    writer_class.add_event = add_to_current_file
    writer_class._file_name = property(lambda writer: vars(writer)["_file_name"], set_file_name)


def _next_timestamp() -> str:
    """Return the time in the name of a new file. As text, it also sorts correctly among the usual times in seconds."""
    if not leadership.began_us:
        return f"0{time.time_ns() // 1000}"
    return str(leadership.began_us + next(_file_numbers))
