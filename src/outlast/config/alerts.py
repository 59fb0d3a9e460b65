"""The `[alerts]` config section. Imports no torch."""

import re
from dataclasses import dataclass

from outlast.utils.messages.credentials import redact_arguments


@dataclass(frozen=True)
class Alerts:
    """Notifications that `outlast launch` sends when a run needs attention, recovers or finishes."""

    to: tuple[str, ...] = ()
    """Alert destinations. Each is a webhook URL (http:// or https://), which receives JSON; an apprise URL such as
    mailto:// or tgram:// (`pip install apprise`); a command, which receives the text as its last argument; or $NAME, an
    environment variable that holds one of these. URLs contain secrets, so they are not stored with the run.
    """
    no_step_s: float = 600.0
    """Send an alert after this many seconds without a training step."""

    def without_secrets(self) -> "Alerts":
        """Return a copy without URLs and without commands that have secrets, which is safe to write to disk."""
        kept = (to for to in self.to if "://" not in to and redact_arguments(to.split()) == to.split())
        return Alerts(tuple(kept), self.no_step_s)


def is_address(to: str) -> bool:
    """Return whether an alert destination is a URL, as opposed to a command (whose arguments may include one)."""
    return bool(re.match(r"[\w+.-]+://", to))
