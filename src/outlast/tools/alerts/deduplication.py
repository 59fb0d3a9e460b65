"""Marker files that let launches sharing a run directory send each alert only once."""

import hashlib
import itertools
import os
from pathlib import Path

from outlast.tools.alerts.rules import Alert


class AlertMarkers:
    """Marker files that let several launchers of one run send each alert only once.

    Markers that already exist when a launcher starts are ignored: if a second launch fails at the same step as the
    first, that is a new alert.
    """

    def __init__(self, run_dir: Path) -> None:
        self._directory = run_dir / "alerts"
        try:
            self._earlier = set(os.listdir(self._directory))
        except OSError:
            self._earlier = set[str]()

    def claim(self, message: Alert) -> bool:
        """Create the marker file that says this launcher sends an alert. Return False if another launcher was first."""
        digest = hashlib.sha256(message.key.encode(errors="replace")).hexdigest()[:16]
        names = (f"{digest}-{number}" for number in itertools.count())
        name = next(name for name in names if message.spans_launches or name not in self._earlier)
        try:
            self._directory.mkdir(exist_ok=True)
            with (self._directory / name).open("x", encoding="utf-8", errors="replace") as file:
                file.write(f"{message.key}: {message.text}\n")
        except FileExistsError:
            return not self._directory.is_dir()
        except OSError:
            return True  # a full disk is one of the things to report
        return True
