"""The law for a state at a place: the run ends as the plain program does, or outlast names the state.

Many states share one script. If another state may have decided how that script ended, a smaller one runs.
"""

import math
import re
from collections.abc import Sequence
from typing import NamedTuple

from out_of_turn.outcomes import ABORTED, Outcome, Result, outcome_of
from out_of_turn.places import PLACES, Place
from out_of_turn.states import State

DIFFERENT_STATE = "led to a different state in this group than in its peers"


class Verdict(NamedTuple):
    """What has become of a state.

    Attributes:
        kind: "right", "warned" or "rejected" if the law holds. Otherwise the fault, in capitals.
        detail: The difference or the message.
    """

    kind: str
    detail: str = ""

    @property
    def is_lawful(self) -> bool:
        return self.kind.islower()


def judge(name: str, state: State, candidates: Sequence[State]) -> tuple[Verdict, Outcome]:
    """Return the verdict on a state at a named place, with its run. The script may have any of the `candidates`."""
    place = PLACES[name]
    plain = outcome_of(name, candidates, "plain")
    assert plain.is_finished, f"the script fails without outlast:\n{plain.output}"
    states = [other for other in candidates if _can_share(place, state, other)]
    while True:
        outcome = outcome_of(name, states, "disturbed" if place.is_disturbed else "undisturbed")
        verdict = _verdict(place, state, outcome, plain.results[0][state.id])
        if len(states) == 1 or not _may_be_due_to_others(place, verdict, outcome):
            break
        states = _fewer(state, outcome)
    if verdict.kind == "right" and place.is_disturbed and place.is_exact:
        undisturbed = outcome_of(name, states, "undisturbed")
        assert undisturbed.is_finished, undisturbed.output
        if (found := outcome.results[0][state.id]) != (expected := undisturbed.results[0][state.id]):
            verdict = Verdict("NOT BITWISE IDENTICAL", f"{found}, and {expected} without the fault")
    return verdict, outcome


def _can_share(place: Place, state: State, other: State) -> bool:
    """Return whether two states start out in one script. Those that outlast is likely to object to are kept apart."""
    if place.needs_own_run(state) or place.needs_own_run(other):
        return state == other
    is_in_loss = "batch" in place.parts
    return state.is_copyable == other.is_copyable and not (is_in_loss and state.is_read != other.is_read)


def _may_be_due_to_others(place: Place, verdict: Verdict, outcome: Outcome) -> bool:
    """Return whether a verdict needs a smaller script. A message lists only a few names, so it may have omitted one."""
    if verdict.kind == "SILENTLY WRONG":
        return any(re.search(r"and \d+ more|model\.layer\b(?!\.)", line) for line in _warnings(place, outcome))
    return verdict.kind not in ("right", "warned")


def _fewer(state: State, outcome: Outcome) -> list[State]:
    """Return the states of the next script: those that no message has named, or else the half that has `state`."""
    messages = "\n".join(outcome.errors or outcome.warnings)
    if outcome.errors and state.is_named_in(messages):
        return [state]
    unnamed = [other for other in outcome.states if not other.is_named_in(messages)]
    if state in unnamed and len(unnamed) < len(outcome.states):
        return unnamed
    middle = len(outcome.states) // 2
    return next([*half] for half in (outcome.states[:middle], outcome.states[middle:]) if state in half)


def _warnings(place: Place, outcome: Outcome) -> list[str]:
    return [line for line in outcome.warnings if not (place.no_excuse and re.search(place.no_excuse, line))]


def _verdict(place: Place, state: State, outcome: Outcome, expected: Result) -> Verdict:
    may_object = (place.is_in_batch and not place.is_divided(state)) or not state.kind.is_restorable
    if outcome.code == ABORTED:
        return Verdict("GROUPS DIVERGE OR CRASH", "\n".join(re.findall(r".*exit code 1.*", outcome.output)[:1]))
    warning = next(filter(state.is_named_in, _warnings(place, outcome)), "")
    if not outcome.is_finished:
        for line in outcome.errors:
            if state.is_named_in(line) or (place.excuse and re.search(place.excuse, line)):
                return Verdict("rejected" if may_object else "NEEDLESSLY REJECTED", line)
        if warning and not state.kind.is_restorable and any(DIFFERENT_STATE in line for line in outcome.errors):
            return Verdict("rejected", warning)  # no undo reaches such a state, so the groups notice that they differ
        return Verdict("FAILED WITHOUT NAMING IT", "\n".join(outcome.errors) or outcome.output[-2000:])

    differences = (_difference(place, result[state.id], expected) for result in outcome.results)
    difference = next(filter(None, differences), "")
    if difference and warning:
        return Verdict("warned" if may_object else "WRONG, WITH A WARNING", f"{difference}; {warning}")
    if difference:
        return Verdict("SILENTLY WRONG", difference)
    if place.is_divided(state) and not _was_divided(place, state, outcome):
        return Verdict("NOT DIVIDED", "\n".join(re.findall(r".*every group.*", outcome.output)))
    if not _was_repeated(place, state, outcome):
        if may_object and (line := next(filter(state.is_named_in, outcome.errors), "")):
            return Verdict("rejected", line)  # only the group that would have repeated the code
        return Verdict("warned", warning) if warning and may_object else Verdict("NOT REPEATED")
    return Verdict("right")


def _difference(place: Place, found: Result, expected: Result) -> str:
    """Describe how a result differs from the plain program's by more than rounding, or return an empty string."""
    for part in ("value", "logged", "weights") if place.is_exact else ("value",):
        ours, theirs = found[part], expected[part]
        is_close = (math.isclose(a, b, rel_tol=1e-4, abs_tol=1e-5) for a, b in zip(ours, theirs, strict=True))
        if len(ours) != len(theirs) or not all(is_close):
            return f"{part}: {ours}, and {theirs} in the plain program"
    return ""


def _was_divided(place: Place, state: State, outcome: Outcome) -> bool:
    """Return whether only one of two groups has computed some batch."""
    numbers = [visit.number for visit in outcome.visits(state)]
    return any(numbers.count(number) == 1 for number in place.shared_numbers)


def _was_repeated(place: Place, state: State, outcome: Outcome) -> bool:
    numbers = [visit.number for visit in outcome.visits(state)]
    return not place.repetition or numbers.count(place.repetition.number) >= place.repetition.times
