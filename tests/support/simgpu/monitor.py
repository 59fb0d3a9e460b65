"""Collects what the simulated GPUs of all of a test's processes report. Imports no torch."""

import json
import os
import re
import sys
from dataclasses import dataclass
from pathlib import Path

SITE = Path(__file__).resolve().with_name("site")

HARMLESS_HAZARDS = (
    # `SumBuffer.end_term` stores max(peaks, latest) in `peaks`, while `is_out_of_range` computes the same maximum on
    # the exchange's stream. The result is the same whether it reads an element before or after the store.
    (r"data race: aten::maximum .* what aten::maximum ", r"in (end_term|is_out_of_range)\n.*\n$"),
    # With FSDP2, each module's shards are a term. A chunk is complete only once its terms are in `peaks`, so it doesn't
    # matter whether `is_out_of_range` reads `latest` before or after a later module's `begin_term` has zeroed it.
    (
        r"data race: aten::(mul .* what aten::zero_|zero_ .* what aten::mul) ",
        r"in (begin_term|is_out_of_range)\n.*\n$",
    ),
)
"""Patterns for the message and the stack of the hazards that fail no test. Explain each entry."""


@dataclass(frozen=True)
class Hazard:
    """A use of memory that no synchronization orders, and that may therefore go wrong on a real GPU."""

    message: str
    stack: str

    def is_harmless(self) -> bool:
        """Return whether `HARMLESS_HAZARDS` lists this hazard."""
        return any(re.search(text, self.message) and re.search(place, self.stack) for text, place in HARMLESS_HAZARDS)

    def __str__(self) -> str:
        return f"{self.message}\n{self.stack}"


class Monitor:
    """Owns the files to which processes report.

    Args:
        directory: An empty directory for the files.
    """

    def __init__(self, directory: Path) -> None:
        self._log, self._usage = directory / "hazards.jsonl", directory / "usage"
        self._log.touch()
        self._usage.write_bytes(bytes(8))
        self._offset = 0

    def environment(self, gpus: int = 1) -> dict[str, str]:
        """Return the variables to add to `os.environ` so that a process and its descendants have simulated GPUs."""
        paths = [str(SITE), *filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))]
        return {
            "PYTHONPATH": os.pathsep.join(dict.fromkeys(paths)),
            "SIMGPU_COUNT": str(gpus),
            "SIMGPU_LOG": str(self._log),
            "SIMGPU_USAGE": str(self._usage),
        }

    def backward_kernels(self) -> int:
        """Return the number of kernels that backward passes have launched so far, in all processes."""
        return int.from_bytes(self._usage.read_bytes(), sys.byteorder)

    def take_hazards(self) -> list[Hazard]:
        """Return the distinct hazards since the last call, except for the harmless ones."""
        with self._log.open("rb") as log:
            log.seek(self._offset)
            lines = [line for line in log if line.endswith(b"\n")]
        self._offset += sum(map(len, lines))
        hazards = (Hazard(**json.loads(line)) for line in dict.fromkeys(lines))
        return [hazard for hazard in hazards if not hazard.is_harmless()]
