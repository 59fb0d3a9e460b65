"""The setting `data.skip_batches`, which decides the global batch that each step trains on. Imports no torch.

Global batches are numbered from 1, as the steps of a run that skips nothing. Later batches move up to fill a gap.
"""

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from itertools import zip_longest
from typing import Any

from outlast.errors import ConfigError

SKIP_BATCHES = "data.skip_batches"
MAX_NUMBER = 2**31 - 1
"""The highest number of a step or a skipped batch."""


def parse_spans(text: str, name: str) -> tuple[range, ...]:
    """Parse numbers such as "30:40,52", where A:B includes both ends, into ascending ranges that don't touch.

    Args:
        text: The numbers, in any order. They may overlap.
        name: The setting or flag that the text comes from, for the error message.

    Raises:
        ConfigError: The text is malformed.
    """
    spans: list[range] = []
    for part in text.split(",") if text else ():
        match = re.fullmatch(r" *([0-9]{1,10})(?::([0-9]{1,10}))? *", part)
        first, last = (int(match[1]), int(match[2] or match[1])) if match else (0, 0)
        if not 1 <= first <= last <= MAX_NUMBER:
            raise ConfigError(
                f"{name} has {part!r:.60}: expected a number from 1 to {MAX_NUMBER}, or FIRST:LAST in ascending "
                "order; separate several with commas, as in 30:40,52"
            )
        spans.append(range(first, last + 1))
    return _merged(spans)


def format_spans(spans: Iterable[range]) -> str:
    """Format ranges as `parse_spans` reads them."""
    return ",".join(f"{span.start}:{span[-1]}" if len(span) > 1 else str(span.start) for span in spans)


def _merged(spans: Iterable[range]) -> tuple[range, ...]:
    out: list[range] = []
    for span in sorted(spans, key=lambda span: span.start):
        if out and span.start <= out[-1].stop:
            out[-1] = range(out[-1].start, max(out[-1].stop, span.stop))
        else:
            out.append(span)
    return tuple(out)


@dataclass(frozen=True)
class SkippedBatches:
    """The global batches that a run leaves out, as ascending ranges that don't touch. `str` gives the setting."""

    spans: tuple[range, ...] = ()

    @classmethod
    def parse(cls, text: str) -> "SkippedBatches":
        """Parse a value of the setting. Raise ConfigError if it is malformed."""
        return cls(parse_spans(text, SKIP_BATCHES))

    @classmethod
    def of_run(cls, fingerprint: Mapping[str, Any]) -> "SkippedBatches":
        """Parse the setting in a run fingerprint. Raise ConfigError if it is malformed."""
        return cls.parse(str(fingerprint.get(SKIP_BATCHES, "")))

    def __str__(self) -> str:
        return format_spans(self.spans)

    def batch_of(self, step: int) -> int:
        """Return the number of the global batch that a step trains on: the `step`-th that is not skipped."""
        batch = step
        for span in self.spans:
            if span.start > batch:
                break
            batch += len(span)
        return batch

    def with_steps(self, steps: Iterable[range]) -> "SkippedBatches":
        """Return these batches together with those that the given steps train on."""
        batches = (range(self.batch_of(span.start), self.batch_of(span[-1]) + 1) for span in steps)
        return SkippedBatches(_merged([*self.spans, *batches]))

    def first_changed_step(self, other: "SkippedBatches") -> int | None:
        """Return the first step that trains on another batch under `other`, or None if there is none."""
        num_skipped = 0
        for a, b in zip_longest(self.spans, other.spans):
            if a != b:
                return min(span.start for span in (a, b) if span) - num_skipped
            num_skipped += len(a)
        return None


def check_skip_change(changes: Mapping[str, Any], step: int) -> None:
    """Reject a change of `data.skip_batches` that would give other data to steps that are already trained.

    Args:
        changes: The changed settings, as key -> [old, new].
        step: The last trained step.

    Raises:
        ConfigError: The change affects a step up to `step`.
    """
    old, new = (str(value) for value in changes.get(SKIP_BATCHES, ("", "")))
    first = SkippedBatches.parse(old).first_changed_step(SkippedBatches.parse(new))
    if first is not None and first <= step:
        raise ConfigError(
            f"{SKIP_BATCHES} = {new!r} (was {old!r}) changes the data of step {first}, but the run has trained "
            f"{step} steps: expected a change of later steps only; use `outlast branch` to go back"
        )
