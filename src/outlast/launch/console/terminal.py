"""The launcher's side of lending its terminal to a rank's debugger; see `launch/rank/debugger.py`."""

import os
from contextlib import suppress

TERMINAL = "OUTLAST_TERMINAL"
"""Environment variable that gives a rank the path of the terminal."""
PROMPT_BEGINS = "\0outlast-prompt-begins"
PROMPT_ENDS = "\0outlast-prompt-ends"


def terminal_variables() -> dict[str, str]:
    """Return the variables for a launch's only rank. There are none unless somebody can type into this process."""
    with suppress(OSError):
        if os.tcgetpgrp(0) == os.getpgrp():
            return {TERMINAL: os.ttyname(0)}
    return {}


class PromptReader:
    """Finds out from a rank's output whether it has the terminal.

    Attributes:
        is_at_prompt: Whether it has.
    """

    is_at_prompt = False

    def take_announcements(self, lines: list[str]) -> list[str]:
        """Take note of the announcements in a rank's output, and return the output without them."""
        remaining = list[str]()
        for line in lines:
            text = line.removesuffix(PROMPT_BEGINS).removesuffix(PROMPT_ENDS)  # a line may have been unfinished
            if text != line:
                self.is_at_prompt = line.endswith(PROMPT_BEGINS)
            if text or text == line:
                remaining.append(text)
        return remaining
