"""Identifies faulty cores and GPUs by comparing their test results."""

from collections import defaultdict
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from itertools import groupby

from outlast.core.events import to_ranges
from outlast.tools.healthcheck.results import MULTI_CORE, CheckResult, Component, WorkerFailure


@dataclass(frozen=True)
class Verdict:
    """The conclusion of a hardware check: which cores and GPUs are faulty or unresponsive."""

    faulty: Mapping[Component, list[str]]
    """The faults found in each faulty component."""
    unresponsive: Mapping[Component, str]
    """The components whose test returned no result, each with the reason."""
    notes: list[str]
    """Remarks for the report that are not faults, such as a host having two models of core."""


def format_components(parts: Collection[Component]) -> str:
    """Format a set of cores or of GPUs for the report, as in `cores 0-3`."""
    (category,) = {part.category for part in parts}
    numbers = sorted(number for part in parts for number in part.indices)
    if category == MULTI_CORE:
        return f"cores {to_ranges(numbers)} together"
    noun = f"{category}s" if len(numbers) > 1 else category
    return f"{noun} {to_ranges(numbers)}"


def judge(outcomes: Mapping[Component, CheckResult | WorkerFailure]) -> Verdict:
    """Decide which cores and GPUs are faulty, from their test results.

    Each must reproduce its own results and agree with others of the same hardware model. Different models may compute
    different results without being faulty.
    """
    completed = {part: outcome for part, outcome in sorted(outcomes.items()) if isinstance(outcome, CheckResult)}
    faulty = {part: reasons for part, outcome in completed.items() if (reasons := _inconsistencies(outcome))}
    hashes = {
        part: frozenset().union(*outcome.results.values()) for part, outcome in completed.items() if part not in faulty
    }
    notes = list[str]()
    for category, same_category in groupby(hashes, lambda part: part.category):
        by_hashes = defaultdict[frozenset[str], list[Component]](list)
        for _, kind in groupby(same_category, lambda part: part.kind):
            healthy, outliers = _majority_vote({part: hashes[part] for part in kind})
            faulty |= outliers
            for part in healthy:
                by_hashes[hashes[part]].append(part)
        if len(by_hashes) > 1 and category != MULTI_CORE:
            names = " and ".join(map(format_components, by_hashes.values()))
            notes.append(
                f"{names} are of different kinds and round differently; this is not a fault, but for reproducible "
                "results, train on only one kind"
            )
    unresponsive = {
        part: outcome.reason for part, outcome in sorted(outcomes.items()) if isinstance(outcome, WorkerFailure)
    }
    return Verdict(faulty, unresponsive, notes)


def _inconsistencies(result: CheckResult) -> list[str]:
    """Describe the faults that one core or GPU shows by itself: results that vary, or corrupted memory."""
    reasons = list[str]()
    for workload, results in result.results.items():
        if mismatches := results.total() - max(results.values()):
            reasons.append(f"{mismatches:,} of {results.total():,} {workload} gave a different result")
    if result.memory.wrong_bytes:
        corrupt, tested = (size / 1e6 for size in (result.memory.wrong_bytes, result.memory.num_bytes))
        reasons.append(f"{corrupt:,.0f} of {tested:,.0f} MB of memory didn't read back as written")
    return reasons


def _majority_vote(results: Mapping[Component, frozenset[str]]) -> tuple[list[Component], dict[Component, list[str]]]:
    """Split cores or GPUs of one model into healthy and faulty ones, by majority vote on their result hashes.

    Each faulty one comes with its reasons. Without a majority, all of them are reported as faulty.
    """
    by_hashes = defaultdict[frozenset[str], list[Component]](list)
    for part, hashes in results.items():
        by_hashes[hashes].append(part)
    largest = max(by_hashes.values(), key=len)
    healthy = largest if 2 * len(largest) > len(results) else []
    outliers = {
        part: [
            f"results consistently differ from {format_components(healthy or results.keys() - {part})} of the same kind"
        ]
        for part in results
        if part not in healthy
    }
    return healthy, outliers
