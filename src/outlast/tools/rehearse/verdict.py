"""Pure functions that judge a rehearsal from the events of its two runs."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

from outlast.audit import audit, compare
from outlast.tools.rehearse.file_comparison import FileComparison
from outlast.tools.rehearse.request import MARK, STATE, VICTIM
from outlast.utils.messages.startup_notices import SEE_STATE, SEE_UNCHANGED_LOOP

Events = Sequence[Mapping[str, Any]]
_UNSEEDED = (
    "No fault had happened yet, so the program isn't deterministic: seed every generator that it creates, and keep the "
    "clock and directory listings out of its data and updates"
)
_SEMI_SYNC = (
    "Semi-synchronous training isn't reproducible across faults, so the two runs aren't compared. The costs and "
    "--steps count rounds"
)
_OWN_LOOPS = "They are also those of the plain script. The faults were a kill, a stop, an empty disk and another kill"
_FLOAT = "float accumulation has no fixed order here; use --data-parallel or exact accumulation"
_UNSAVED = (
    "A restarted process lacks some state; see any warnings below. Keep it as plain values or tensors in a variable or "
    "an attribute of your script, or derive it from the step number"
)


@dataclass(frozen=True)
class Verdict:
    """The result of a rehearsal.

    Attributes:
        verdict: `failed` if the run with faults couldn't continue, `inconclusive` if the runs prove nothing.
            Semi-synchronous training is at best `consistent`.
        step: The number of steps that are identical, or the first one that differs or fails.
        differing: The names of the state that differs in that step.
        reason: The cause, and what to do about it.
    """

    verdict: Literal["identical", "consistent", "different", "failed", "inconclusive"]
    step: int
    differing: tuple[str, ...] = ()
    reason: str = ""


def select(events: Events, kind: str, **fields: Any) -> list[Mapping[str, Any]]:
    """Return the events of a kind that have the given values."""
    return [e for e in events if e["kind"] == kind and all(e.get(key) == value for key, value in fields.items())]


def find_faults(events: Events) -> dict[str, Mapping[str, Any] | None]:
    """Return the event that proves each of the kill, the heal, the stop and the resume, or None if there is none.

    A lone group has a restart from a checkpoint instead of the heal. Loading counts only if the process then trained.
    """

    def trained(event: Mapping[str, Any]) -> bool:
        return any(commit["t"] >= event["t"] for commit in select(events, "commit", life=event["life"]))

    def after(earlier: Mapping[str, Any] | None, action: str) -> Iterator[Mapping[str, Any]]:
        return (e for e in select(events, "checkpoint", action=action) if not earlier or e["t"] > earlier["t"])

    kill = next(iter(select(events, "died", group=VICTIM, code=-9)), None)
    stop = next(after(kill, "save"), None)
    recovery = {"heal": next(filter(trained, select(events, "heal", group=VICTIM, copied=True)), None)}
    if select(events, "start", groups=1):
        recovery = {"restart": next(filter(trained, after(kill, "load")), None)}
    return {"kill": kill, **recovery, "stop": stop, "resume": next(filter(trained, after(stop, "load")), None)}


def differing_variables(plain: Events, disturbed: Events) -> dict[str, int]:
    """Return the first step in which each variable differs between the runs, if the first run's groups agree on it.

    Weights that only the leader updates, and then saves, are compared between the leaders.
    """
    found = dict[str, int]()
    for event in select(disturbed, STATE):
        others = select(plain, STATE, step=event["step"])
        weights = {*event["weights"]}
        for name, value in event["variables"].items():
            peers = select(others, STATE, is_leader=True) if event["is_leader"] and name in weights else others
            if len(expected := {each["variables"].get(name) for each in peers}) == 1 and value not in expected:
                found.setdefault(name, event["step"])
    return found


def _differences(plain: Events, disturbed: Events) -> Iterator[tuple[int, list[str]]]:
    if difference := compare(audit(plain), audit(disturbed)).difference if select(disturbed, "commit") else None:
        is_computed = difference.field in ("data", "loss", "grad_norm")  # a script's `data` is a hash of its losses
        name = "loss or gradient" if is_computed else difference.field
        yield difference.step, [] if difference.field == "digest" else [name]
    weights = {name for event in select(disturbed, STATE) for name in event["weights"]}
    yield from ((step, []) for name, step in differing_variables(plain, disturbed).items() if name in weights)
    expected = dict[int, Mapping[str, Any]]()
    for event in select([*plain, *disturbed], STATE):
        first = expected.setdefault(event["step"], event)
        names = [name for name, value in event["parts"].items() if first["parts"].get(name, value) != value]
        if names or event["digest"] != first["digest"]:
            yield event["step"], names


def _judge_rounds(plain: Events, disturbed: Events, num_rounds: int) -> Verdict:
    """Check that semi-synchronous groups train their weights and agree on them, and that the stop has lost nothing."""
    for events in (plain, disturbed):
        first_states = dict[int, Mapping[str, Any]]()
        for event in select(events, STATE):
            first = first_states.setdefault(event["step"], event)
            if event["digest"] != first["digest"]:
                names = [name for name, value in event["parts"].items() if first["parts"].get(name, value) != value]
                return Verdict("different", event["step"], tuple(names), "The groups have different outer weights")
    if len({event["parameters"] for event in select(plain, STATE)}) == 1:
        reason = "No round has changed the weights: check that the optimizer steps, and see any warnings below"
        return Verdict("failed", num_rounds, reason=reason)
    resumed_at = select(disturbed, "launch")[-1]["t"]
    stopped = audit(e for e in disturbed if e["t"] < resumed_at)
    resumed = audit(disturbed)
    assert stopped.rounds and resumed.rounds
    num_stopped = len(stopped.rounds.history)
    is_continued = resumed.rounds.history[:num_stopped] == stopped.rounds.history
    if not is_continued or resumed.rounds.never_sent != stopped.rounds.never_sent:
        return Verdict("failed", num_stopped, reason="The stop has lost updates that the groups had trained")
    return Verdict("consistent", num_rounds, reason=_SEMI_SYNC)


def judge(plain: Events, disturbed: Events, failure: str) -> Verdict:
    """Compare a run without faults to one with them.

    Args:
        plain: The events of the run without faults.
        disturbed: Those of the run with faults, if it was started.
        failure: Why the last of these runs ended early, or "".
    """
    first = audit(plain)
    second = audit(disturbed)
    faults = find_faults(disturbed)
    steps = max((event["step"] for event in select(disturbed or plain, STATE)), default=0)
    cause = first.nondeterminism or second.nondeterminism
    if not cause and first.accumulation == "float" and not first.shares:
        cause = _FLOAT
    caveat = cause and f"The run isn't reproducible in general: {cause}"
    if not first.rounds and (found := min(_differences(plain, disturbed), key=lambda d: d[0], default=None)):
        step, names = found
        variables = [name for name, since in differing_variables(plain, disturbed).items() if since <= step]
        is_after_fault = any(e["step"] <= step for e in select(disturbed, "heal") + select(disturbed, "checkpoint"))
        remedy = caveat or (_UNSAVED + SEE_STATE if is_after_fault else _UNSEEDED)
        return Verdict("different", step, (*variables, *names), remedy)
    if failure:
        return Verdict("failed", steps + 1, reason=f"{'With' if disturbed else 'Even without'} faults: {failure}")
    if missing := [name for name, event in faults.items() if not event]:
        return Verdict("inconclusive", steps, reason=f"The events show no {' and no '.join(missing)}")
    if broken := (*first.broken, *second.broken):
        return Verdict("failed", steps, reason=broken[0])
    if first.rounds:
        return _judge_rounds(plain, disturbed, steps)
    if first.committed_steps != second.committed_steps:
        return Verdict("failed", steps, reason=f"The run without faults went on to step {first.committed_steps}")
    return Verdict("identical", steps, reason=caveat)


def judge_own_loops(plain: Events, slow: Events, disturbed: Events, failure: str, files: FileComparison) -> Verdict:
    """Compare a script that has its own loops with two runs of the plain script. See `judge` for the arguments."""
    marks = select(plain, MARK, rank=0)
    for mark, slow_mark in zip(marks, select(slow, MARK, rank=0), strict=False):
        if mark["mark"] != slow_mark["mark"]:
            return Verdict("different", mark["step"], ("the weights or the loss of the plain script",), _UNSEEDED)
    # Only the last start counts, because the check of a resume may have made up for an earlier one.
    start = max(select(disturbed, "start"), key=lambda event: event["t"], default={"t": 0, "step": 0})
    steps = [event["step"] for event in select(disturbed, MARK) if event["t"] > start["t"]]
    reached = max([start["step"], *steps])
    if not all(steps):
        return Verdict("different", reached + 1, ("the weights or the loss",), _UNSAVED + SEE_UNCHANGED_LOOP)
    if failure:
        return Verdict("failed", reached + 1, reason=f"With faults: {failure}")
    num_kills = len(select(disturbed, "died", code=-9))
    if num_kills < 2 or not select(disturbed, "checkpoint", action="fetch") or reached != marks[-1]["step"]:
        return Verdict("inconclusive", reached, reason="The events don't show all faults before the last step")
    last_step = reached - bool(select(plain, STATE))  # the mark of the step after it has ended the run
    if files.differing:
        name, how = next(iter(files.differing.items()))
        return Verdict("different", last_step, (*files.differing,), f"The weights are equal, but not {name}: {how}")
    return Verdict("identical", last_step, reason=_OWN_LOOPS)
