"""The rule for an entry: it survives without a warning, or outlast names it before anything can be lost."""

import enum
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import zip_longest
from typing import Any

import torch

from catalog.expectations import EXCEPTIONS, WARNED_ALONE

ROUNDING = {"rtol": 1e-4, "atol": 1e-5}
"""How far a run may be from the plain one. An update changes a weight by about 1e-2."""
EXIT_REJECTED, EXIT_STOPPED = 2, 143
FAULT_STEP_LINE = "reached the step of the fault"
"""What the program prints at the end of its first steps. A later warning is too late."""


class Status(enum.StrEnum):
    SURVIVES = "survives"
    WARNED = "warned"
    REJECTED = "rejected"
    NOT_TESTED = "not tested"
    FAILED = "FAILED"


@dataclass(frozen=True)
class Verdict:
    status: Status
    reason: str = ""


@dataclass(frozen=True)
class Outcome:
    """How a run has ended. Only a finished run has weights and logs."""

    code: int
    output: str = ""
    weights: Mapping[str, torch.Tensor] = field(default_factory=dict)
    logs: Sequence[Mapping[str, Any]] = ()
    draws_random_numbers: bool = False

    @property
    def error(self) -> str:
        """The line that says why the run has failed."""
        lines = re.findall(
            r"^(?:\[g\d\] )?(?:outlast: |[\w.]+(?:Error|Exception)\b(?:: \n)?).*", self.output, re.MULTILINE
        )
        return lines[-1].replace("\n", "") if lines else f"exit code {self.code}"

    @property
    def first_steps(self) -> str:
        """The output up to the step of the fault."""
        return self.output.partition(FAULT_STEP_LINE)[0]


def judge(entry: str, plain: Outcome, undisturbed: Outcome, stopped: Outcome, resumed: Outcome) -> Verdict:
    """Judge an entry that trains without outlast."""
    name = EXCEPTIONS.get(entry)
    if undisturbed.code:
        is_early = undisturbed.code == EXIT_REJECTED and undisturbed.error in undisturbed.first_steps
        if is_early and name and name in undisturbed.error:
            return Verdict(Status.REJECTED, undisturbed.error)
        return Verdict(Status.FAILED, f"under outlast: {undisturbed.error}")

    from_plain = difference(undisturbed, plain, is_bitwise=False)
    if from_plain and not plain.draws_random_numbers:
        return Verdict(Status.FAILED, f"unlike the plain run: {from_plain}")

    if problem := _restart_problem(undisturbed, stopped, resumed):
        warnings = warnings_in(undisturbed.first_steps)
        if by_name := [warning for warning in warnings if name and name in warning]:
            return Verdict(Status.WARNED, by_name[0])
        return Verdict(Status.FAILED, f"{problem}; its first steps had {warnings or 'no warning'}")
    if warnings := warnings_in(undisturbed.output + stopped.output + resumed.output):
        return Verdict(Status.FAILED, f"false {warnings[0]}")
    if from_plain:
        return Verdict(Status.SURVIVES, "draws other random numbers than the plain run")
    return Verdict(Status.SURVIVES, "rounds unlike the plain run" if difference(undisturbed, plain) else "")


def judge_alone(entry: str, plain: Outcome, stopped: Outcome, resumed: Outcome) -> Verdict:
    """Judge an entry that is resumed as an unchanged loop. No difference from the plain run is rounding."""
    if problem := _restart_problem(plain, stopped, resumed):
        return Verdict(Status.FAILED, problem)
    if resumed.output.count("resumed from step") != 2:
        return Verdict(Status.FAILED, "it wasn't resumed after both faults")
    warnings = warnings_in(stopped.output + resumed.output)
    name = WARNED_ALONE.get(entry)
    if false_warnings := [warning for warning in warnings if not (name and name in warning)]:
        return Verdict(Status.FAILED, f"false {false_warnings[0]}")
    return Verdict(Status.WARNED, warnings[0]) if warnings else Verdict(Status.SURVIVES)


def _restart_problem(undisturbed: Outcome, stopped: Outcome, resumed: Outcome) -> str:
    if stopped.code != EXIT_STOPPED:
        return f"the run didn't stop as asked: {stopped.error}"
    if resumed.code:
        return f"the restart failed: {resumed.error}"
    if "resumed from step" not in resumed.output:
        return "the restart trained from the beginning"
    found = difference(resumed, undisturbed)
    return f"after a restart, {found}" if found else ""


def warnings_in(output: str) -> list[str]:
    """Return outlast's warnings, except for that of a library's new release, which `scripts/newest` must get."""
    lines = (line for line in output.splitlines() if "warning: outlast was tested with" not in line)
    return [match[0] for line in lines if (match := re.search(r"\bwarning: .*", line))]


def difference(found: Outcome, expected: Outcome, *, is_bitwise: bool = True) -> str:
    """Describe the first difference between the weights or logs of two runs, or return ""."""
    if names := found.weights.keys() ^ expected.weights.keys():
        return f"only one run has {min(names)}"
    for name, weight in found.weights.items():
        if not _is_same(weight, expected.weights[name], is_bitwise):
            return f"{name} differs"
    for row, expected_row in zip_longest(found.logs, expected.logs, fillvalue={}):
        if row.keys() != expected_row.keys():
            return f"the log has {row} instead of {expected_row}"
        for key, value in row.items():
            if not _is_same(value, expected_row[key], is_bitwise):
                return f"the log of step {row.get('step')} has {key} = {value} instead of {expected_row[key]}"
    return ""


def _is_same(found: Any, expected: Any, is_bitwise: bool) -> bool:
    if not all(isinstance(value, float | torch.Tensor) for value in (found, expected)):
        return found == expected
    found, expected = (torch.as_tensor(value, dtype=torch.float64) for value in (found, expected))
    if found.shape != expected.shape:
        return False
    if is_bitwise:
        return torch.equal(found.view(torch.int64), expected.view(torch.int64))
    return torch.allclose(found, expected, equal_nan=True, **ROUNDING)
