"""Standard streams whose write errors don't stop training, and a fast process exit."""

import atexit
import io
import os
import sys
from typing import Any, NoReturn


class _LossyFile(io.FileIO):
    """A file that silently drops data that it can't write."""

    def write(self, data: Any, /) -> int:
        try:
            written = super().write(data)
        except OSError:
            written = None
        return len(data) if written is None else written


def ignore_output_errors() -> None:
    """Make stdout and stderr ignore write errors, such as a full disk, a closed pipe or a lost terminal."""
    for name in ("stdout", "stderr"):
        stream = getattr(sys, name)
        if stream is None or stream is not getattr(sys, f"__{name}__"):
            continue  # closed, or replaced by the calling application
        raw = io.BufferedWriter(_LossyFile(stream.fileno(), "w", closefd=False))
        setattr(sys, name, io.TextIOWrapper(raw, stream.encoding, stream.errors, line_buffering=True))


def fast_exit(code: int) -> NoReturn:
    """Exit like `sys.exit`, but skip interpreter teardown, which takes seconds with torch on a busy host."""

    def exit_now() -> None:
        atexit.unregister(exit_now)
        atexit._run_exitfuncs()  # run the other handlers, such as those that terminate child processes
        for stream in (sys.stdout, sys.stderr):
            stream.flush()
        os._exit(code)

    atexit.register(exit_now)
    sys.exit(code)
