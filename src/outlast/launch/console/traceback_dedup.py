"""Deduplicates tracebacks, so that an error raised by many processes is printed in full only once."""

from dataclasses import dataclass
from itertools import pairwise

FIRST_LINE = "Traceback (most recent call last):"


@dataclass(frozen=True)
class ExceptionInfo:
    """An exception parsed from a process's output.

    Attributes:
        kind: The exception's type.
        frames: The `File ...` lines of its traceback.
        text: Its last line, which may differ between processes, for example by naming a sample.
        statement: The source of its innermost frame, or "" if the traceback doesn't show that.
    """

    kind: str
    frames: tuple[str, ...]
    text: str
    statement: str = ""

    def has_same_cause(self, other: "ExceptionInfo | None") -> bool:
        """Return whether `other` has the same type and traceback."""
        return other is not None and (self.kind, self.frames) == (other.kind, other.frames)


class TracebackDeduplicator:
    """Filters the output of a process, across restarts, replacing repeated tracebacks by their last line.

    Args:
        shown: Exceptions that were already printed, shared by all processes on one console.
    """

    def __init__(self, shown: list[ExceptionInfo]) -> None:
        self.last: ExceptionInfo | None = None
        """The last exception of the current process."""
        self._shown = shown
        self._lines: list[str] = []
        """The lines of a traceback that isn't complete yet."""

    def feed(self, lines: list[str]) -> list[str]:
        """Consume a process's output lines and return those to display, with repeated tracebacks shortened."""
        show: list[str] = []
        for line in lines:
            if not self._lines and line != FIRST_LINE:
                show.append(line)
                continue
            self._lines.append(line)
            if line[:1].strip() and len(self._lines) > 1:  # not indented: the exception
                show += self._finish_traceback(line)
        return show

    def end(self) -> list[str]:
        """Return the partial traceback of a process that exited while printing it, unless it was already shown."""
        lines, self._lines = self._lines, []
        frames = _parse_frames(lines)
        return [] if any(raised.frames[: len(frames)] == frames for raised in self._shown) else lines

    def _finish_traceback(self, text: str) -> list[str]:
        lines, self._lines = self._lines, []
        frames = _parse_frames(lines)
        statement = dict(pairwise(lines[:-1])).get(frames[-1], "") if frames else ""
        self.last = ExceptionInfo(text.partition(":")[0], frames, text, statement.strip())
        if any(map(self.last.has_same_cause, self._shown)):
            return [f"{text}  (same traceback as above)"]
        self._shown.append(self.last)
        return lines


def _parse_frames(lines: list[str]) -> tuple[str, ...]:
    return tuple(line for line in lines if line.startswith("  File "))
