"""The `outlast` logger, through which all diagnostics go.

By default each record is printed as a bare line, and doesn't propagate to the root logger. To route records elsewhere,
replace the handlers of `logging.getLogger("outlast")` or set its `propagate`.
"""

import logging
import re
import sys

from outlast.utils.messages.credentials import redact_message
from outlast.utils.messages.plain_text import escape_controls

STDERR = {"outlast_stderr": True}
"""Pass as `extra=` to print a record on stderr, for commands whose stdout is their result."""
_LABEL = re.compile(r"(?:outlast(?: launch)?: )?(?:(warning|notice): )?")


def split_label(line: str) -> tuple[str, str]:
    """Return the severity with which a line is labeled ("warning", "notice" or ""), and the message after the label."""
    match = _LABEL.match(line)
    assert match
    return match[1] or "", line[match.end() :]


class _ConsoleHandler(logging.Handler):
    """Prints to the current `sys.stdout` or `sys.stderr`, which the launcher and notebooks replace after import."""

    def emit(self, record: logging.LogRecord) -> None:
        is_stderr = record.levelno >= logging.ERROR or getattr(record, "outlast_stderr", False)
        print(escape_controls(self.format(record)), file=sys.stderr if is_stderr else sys.stdout, flush=True)


def _remove_secrets(record: logging.LogRecord) -> bool:
    message = record.getMessage()
    if (redacted := redact_message(message)) != message:
        record.msg = redacted
        record.args = ()
    return True


logger = logging.getLogger("outlast")
logger.addFilter(_remove_secrets)
logger.addHandler(_ConsoleHandler())
logger.propagate = False
if logger.level == logging.NOTSET:
    logger.setLevel(logging.INFO)
