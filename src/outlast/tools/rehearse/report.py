"""The report of a rehearsal: measurements from the events of its two runs, and their text."""

import textwrap
from collections.abc import Iterator, Mapping
from dataclasses import asdict, replace
from itertools import pairwise
from statistics import median
from typing import Any

from rich.filesize import decimal

from outlast.audit import audit
from outlast.core.events import known_steps
from outlast.programs.state.tracking.ownership import summarize
from outlast.tools.rehearse.file_comparison import FileComparison
from outlast.tools.rehearse.request import CLOCK, MARK, MESSAGE, STATE, VICTIM, RehearsalRequest
from outlast.tools.rehearse.verdict import Events, Verdict, differing_variables, find_faults, select
from outlast.utils.messages.formatting import pluralize
from outlast.utils.messages.log import split_label
from outlast.utils.messages.startup_notices import SEE_STATE, SEE_UNCHANGED_LOOP, NoticeCode

_WIDTH = 110
_INDENT = 11
_COVERED: tuple[NoticeCode, ...] = (
    "survive_applied",
    "default_seed",
    "idle_groups",
    "saved_values",
    "unverified_resume",
)
"""The lines that concern only the rehearsal, or that other rows of the report cover."""
_HEADLINES = {
    "identical": "IDENTICAL: the weights of all {step} steps are bitwise identical with and without faults",
    "consistent": "CONSISTENT: in {step} rounds, the weights changed, the groups agreed, and the stop lost nothing",
    "different": "DIFFERENT in step {step}: {names}",
    "failed": "FAILED in step {step}",
    "inconclusive": "INCONCLUSIVE",
}


def to_json(verdict: Verdict, plain: Events, disturbed: Events, observed: Events) -> dict[str, Any]:
    """Return a rehearsal's report. The costs are those of the run without faults, and None if it is too short.

    `observed` has the events of the processes' `Observer`.
    """
    states = select(plain, STATE)
    start = select(plain, "start")[0]
    rounds = [commit for commit in select(plain, "commit") if "round" in commit]
    warnings, notices = _sort_messages(observed)
    if skipped := next((event for event in select(plain, "commit") if event.get("skipped")), None):
        warnings.append(f"the update of step {skipped['step']} was skipped: {skipped['skipped']}")
    variables = summarize(name for event in states for name in event["variables"])
    others = summarize(differing_variables(plain, disturbed)) if verdict.verdict == "identical" else ""
    if others:
        warnings.append(f"{others} differed between the runs, but the weights didn't")
    costs = _measure_costs(plain) if len({event["step"] for event in states}) > 2 else None
    return asdict(verdict) | {
        "faults": _measure_faults(disturbed, costs["step_s"] if costs else 0.0),
        "saved": [*(states[0]["saved"] if states else ()), *filter(None, variables.split(", "))],
        "warnings": warnings,
        "notices": notices,
        "coverage": {
            "steps": max((event["step"] for event in rounds or states), default=0),
            "total_steps": known_steps(start["steps"]) or None,
            "epoch_ends": epoch_ends(plain),
            "epoch_batches": (states and states[0]["epoch_batches"]) or None,
            "clock_readings": sorted({event["place"] for event in select(observed, CLOCK)}),
        },
        "original": None,
        "files": None,
        "costs": costs,
    }


def own_loops_json(
    verdict: Verdict, request: RehearsalRequest, plain: Events, observed: Events, files: FileComparison
) -> dict[str, Any]:
    """Return the report for a script that has its own loops. It has no costs, because it has no peers."""
    warnings, notices = _sort_messages(observed)
    ends = {event["step"] - 1 for event in select(plain, MARK, begins_epoch=True)}
    coverage = {
        "steps": request.last_step,
        "total_steps": None if select(plain, STATE) else request.last_step,
        "epoch_ends": sorted(ends - {0}),
        "epoch_batches": request.epoch_batches if select(plain, MARK, is_shortened=True) else None,
        "clock_readings": [],
    }
    original = replace(verdict, reason="the plain script's weights and loss were compared at each backward pass")
    return asdict(verdict) | {
        "faults": dict.fromkeys(("kill", "heal", "stop", "resume")),
        "saved": [],
        "warnings": warnings,
        "notices": notices,
        "coverage": coverage,
        "original": asdict(original),
        "files": asdict(files) if verdict.differing == (*files.differing,) and verdict.verdict != "failed" else None,
        "costs": None,
    }


def _sort_messages(observed: Events) -> tuple[list[str], list[str]]:
    """Return the distinct warnings and notices. The remaining lines describe the run's progress and its faults."""
    warnings = dict[str, None]()
    notices = dict[str, None]()
    for event in select(observed, MESSAGE):
        label, text = split_label(event["text"])
        code = event.get("notice_code")
        is_warning = (event["is_warning"] or code == "tracking_problem") and label != "notice"
        if (is_warning or label == "notice" or code) and code not in _COVERED:
            (warnings if is_warning else notices)[text.removesuffix(SEE_STATE).removesuffix(SEE_UNCHANGED_LOOP)] = None
    return [*warnings], [*notices]


def epoch_ends(events: Events) -> list[int]:
    """Return the steps with which an epoch has ended."""
    epochs = {0: 0} | {event["step"]: event["epoch"] or 0 for event in select(events, STATE)}
    return [step for (_, before), (step, epoch) in pairwise(sorted(epochs.items())) if epoch > before]


def _measure_costs(events: Events) -> dict[str, Any]:
    """Return the medians of the steps after the first. The times are those of the group with the most work."""
    states = select(events, STATE)
    starts = select(events, "start")
    by_group = list[tuple[float, ...]]()
    for life in (each["life"] for each in starts):
        rows = list[tuple[float, ...]]()
        microbatches = select(events, "unit", life=life)
        for before, after in pairwise(select(states, STATE, life=life)):
            microbatches_s = after["rank_share"] * sum(
                event["seconds"] for event in microbatches if before["t"] < event["t"] <= after["t"]
            )
            rows.append((microbatches_s, after["exchange_s"], after["t"] - after["seconds"] - before["t"]))
        by_group.append(tuple(map(median, zip(*rows, strict=True))))
    sent = [event["sent_bytes"] for event in events if event.get("sent_bytes")]
    return dict(zip(("microbatches_s", "exchange_s", "step_s"), max(by_group), strict=True)) | {
        "host_bytes": max(event["host_bytes"] for event in states),
        "gpu_bytes": max(event["gpu_bytes"] or 0 for event in states) or None,
        "sent_bytes": round(median(sent or [0])),
        "microbatches": starts[0]["units"],
        "groups": starts[0]["groups"],
        "shares": starts[0].get("shares"),
        "working_groups": max(sum(map(bool, commit["by"].values())) for commit in select(events, "commit")),
        "throughput_without_one": states[0]["throughput_without_one"],
        "repeated_passes": states[-1]["repeated_passes"],  # Lightning's first steps are always sequential
    }


def _measure_faults(events: Events, step_s: float) -> dict[str, Any]:
    faults = find_faults(events)
    fields = ("step", "bytes", "seconds")
    found: dict[str, Any] = {name: e and {key: e[key] for key in fields if key in e} for name, e in faults.items()}
    if "restart" in faults:
        kill = faults["kill"] and {"step": select(events, "checkpoint")[0]["step"] + 1, "pause_s": None}
        return found | {"heal": None, "kill": kill}
    if kill := faults["kill"]:
        incident = next(each for each in audit(events).incidents if each.group == VICTIM)
        own_s = step_s + median(event["seconds"] for event in select(events, STATE))
        found["kill"] = {"step": incident.step, "pause_s": incident.gap_s and max(0.0, incident.gap_s - own_s)}
        if heal := faults["heal"]:
            found["heal"]["after_kill_s"] = heal["t"] - kill["t"]
    return found


def format_report(report: Mapping[str, Any]) -> str:
    """Return the result of `to_json` as one screen of text."""
    differing = report["differing"]
    names = ", ".join(differing[:4])
    if len(differing) > 4:
        names += f" and {len(differing) - 4} more"
    lines = [_HEADLINES[report["verdict"]].format(names=names, **report), *textwrap.wrap(report["reason"], _WIDTH), ""]
    for label, text in (*_finding_rows(report), *_fault_rows(report["faults"]), *_cost_rows(report["costs"])):
        lines += textwrap.wrap(text, _WIDTH, initial_indent=label.ljust(_INDENT), subsequent_indent=" " * _INDENT)
    return "\n".join(lines).rstrip()


def _finding_rows(report: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    covered = report["coverage"]
    original = report["original"]
    total = f" of {covered['total_steps']}" if covered["total_steps"] else ""
    ends = f"{pluralize(len(covered['epoch_ends'] or ()), 'end')} of an epoch"
    short = f", with epochs shortened to {covered['epoch_batches']} batches" if covered["epoch_batches"] else ""
    files = report["files"]
    if files and covered["total_steps"]:
        yield "tested", f"the whole script, with {covered['steps']} steps and {ends}{short}"
    else:
        yield "tested", f"{covered['steps']}{total} steps and {ends}{short}; --steps N tests more"
        yield "untested", "the code after the loop, including any further training"
    if files:
        yield "files", f"{len(files['equal'])} equal to the plain script's, apart from times"
        if files["uncompared"]:
            yield "untested", f"{summarize(files['uncompared'])}, which the plain script doesn't write alike twice"
    if places := ", ".join(covered["clock_readings"]):
        yield "untested", f"the clock is read at {places}. If training depends on that, faults change the result"
    itself = "not compared: both runs are this program's. --original OLD.py compares it with your unported script"
    yield "original", original["reason"] if original else itself
    if report["saved"]:
        yield "saved", ", ".join(report["saved"])
    yield from (("warning", text) for text in report["warnings"])
    yield from (("notice", text) for text in report["notices"])


def _fault_rows(faults: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    if kill := faults["kill"]:
        pause = "" if kill["pause_s"] is None else f"; the other groups lost {_time(kill['pause_s'])}"
        yield "kill", f"g{VICTIM} in step {kill['step']}{pause}"
    if heal := faults["heal"]:
        yield (
            "heal",
            f"{decimal(heal['bytes'])} in {_time(heal['seconds'])}, {_time(heal['after_kill_s'])} after the kill",
        )
    if restart := faults.get("restart"):
        yield "restart", f"loaded step {restart['step']} in {_time(restart['seconds'])}; --groups 2 also tests a heal"
    if stop := faults["stop"]:
        yield "stop", f"after step {stop['step']}; wrote {decimal(stop['bytes'])} in {_time(stop['seconds'])}"
    if resume := faults["resume"]:
        yield "resume", f"loaded step {resume['step']} in {_time(resume['seconds'])}"


def _cost_rows(costs: Mapping[str, Any] | None) -> Iterator[tuple[str, str]]:
    if not costs:
        return
    exchange, compute = (costs[key] / costs["step_s"] for key in ("exchange_s", "microbatches_s"))
    shares = f"{exchange:.0%} outlast's quorum and all-reduce, {compute:.0%} microbatches"
    yield (
        "step time",
        f"{_time(costs['step_s'])}: {shares}, {max(0, 1 - exchange - compute):.0%} the update and the rest",
    )
    gpu = f"{decimal(costs['gpu_bytes'])} on the GPU and " if costs["gpu_bytes"] else ""
    yield "memory", f"{gpu}{decimal(costs['host_bytes'])} on the host per rank, at the peak"
    if costs["groups"] == 1:
        return
    yield "traffic", f"{decimal(costs['sent_bytes'])} sent per group and step, over TCP"
    if passes := costs["repeated_passes"]:
        yield "groups", f"each repeats {pluralize(passes, 'backward pass', 'es')} per step, so that work isn't shared"
        return
    microbatches = pluralize(costs["microbatches"], "microbatch", "es")
    work = f"{costs['working_groups']} of {costs['groups']} have work, with {microbatches} per step"
    text = f"{work}; up to {costs['throughput_without_one']:.0%} of the throughput if one is missing"
    if costs["working_groups"] < costs["groups"]:
        text += (
            ". The others are spares" if costs["shares"] else ". Use more microbatches, or a script's --data-parallel"
        )
    yield "groups", text


def _time(seconds: float) -> str:
    return f"{seconds * 1000:.0f} ms" if seconds < 1 else f"{seconds:.1f} s"
