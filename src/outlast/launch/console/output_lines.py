"""Splits process output into lines, keeping only the final state of each progress bar."""

import re

_CURSOR_UP = b"\x1b[A"
"""The terminal's cursor-up escape sequence, which tqdm prints after drawing a nested progress bar."""
_OVERWRITE = re.compile(rb"\r|\x1b\[A")
"""Terminal control sequences, such as carriage return, after which new text overwrites earlier text."""
_BAR = re.compile(r"[^|]*?(\d+)%\|[^|]*\| [^\[]*\[[^\]]*\]")
"""Matches a tqdm bar, and captures its percentage."""


class LineSplitter:
    """Splits the bytes read from a pipe into lines."""

    MAX = 1 << 16
    """The maximum length of a line. Longer lines are split."""

    def __init__(self) -> None:
        self._pending = b""
        self._empty = 0
        """The number of empty lines not yet printed, because tqdm also emits them to make room for a nested bar."""

    @property
    def bar(self) -> str:
        """The tqdm progress bar on the output's unfinished last line, or "" if there is none."""
        text = _OVERWRITE.split(self._pending)[-1].decode(errors="replace")
        return text.strip() if _BAR.match(text) else ""

    def feed(self, data: bytes) -> list[str]:
        """Consume `data` and return the lines that are now complete."""
        *ended, rest = (self._pending + data).split(b"\n")
        lines = [line for text in ended for line in self._finish_line(text)]
        if _CURSOR_UP in rest:
            self._empty = 0
        last = _OVERWRITE.split(rest)[-1]
        self._pending = b"\r" + last if last and last != rest else rest
        if len(self._pending) > self.MAX:
            # A secret that is cut in two wouldn't be recognized.
            end = max(self._pending.rfind(separator, -self.MAX // 4) for separator in b" ,") + 1 or len(self._pending)
            lines += self._finish_line(self._pending[:end])
            self._pending = self._pending[end:]
        return lines

    def end(self) -> list[str]:
        """Return the remaining output, including an unterminated last line."""
        lines = [*(self._finish_line(self._pending) if self._pending else []), *[""] * self._empty]
        self._pending = b""
        self._empty = 0
        return lines

    def _finish_line(self, text: bytes) -> list[str]:
        """Return the lines to print for one newline-terminated piece of output, dropping unfinished progress bars."""
        if not text.rstrip(b"\r"):
            self._empty += 1
            return []
        empty = [] if _CURSOR_UP in text else [""] * self._empty
        self._empty = 0
        *before, last = _OVERWRITE.split(text.rstrip(b"\r"))
        line = last.decode(errors="replace")
        if bar := _BAR.match(line):
            after = line[bar.end() :]  # other output that was printed while the bar was displayed
            return [*empty, *([bar[0]] if bar[1] == "100" else []), *([after] if after.strip() else [])]
        return [*empty, line] if line.strip() or not before else empty
