"""What the checks of a run's resumes say about its result. Imports no torch."""

from collections.abc import Iterable
from typing import NamedTuple

from outlast.core.events import kinds


class CheckedResume(NamedTuple):
    """The fields of a `resume_check` event."""

    t: float
    step: int
    result: kinds.ResumeResult
    reason: str


def describe_resumes(checks: Iterable[CheckedResume]) -> str:
    """Return a clause that says whether a run has the bits that it would have without faults, or "" without checks.

    The checks may be in any order. One counts unless the run has since resumed from an earlier checkpoint.
    """
    valid = list[CheckedResume]()
    for check in sorted(checks):
        valid = [each for each in valid if each.step <= check.step] + [check]
    if inexact := next((each for each in valid if each.result == "inexact"), None):
        return f"continued, but not bitwise, since step {inexact.step + 1}: {inexact.reason}"
    if unverified := next((each for each in valid if each.result == "unverified"), None):
        return f"continued, but not verified, since step {unverified.step + 1}: {unverified.reason}"
    return "verified, bitwise as without faults" if valid else ""
