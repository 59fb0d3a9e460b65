"""The commands `outlast status` and `outlast ls`, which report the state of runs."""

import json
import shlex
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from outlast.errors import EXIT_HALTED, EXIT_OK
from outlast.launch.console.loop_progress import format_epoch, format_steps
from outlast.launch.console.lost_time import format_lost_time
from outlast.launch.console.throughput import format_rate
from outlast.tools.dashboard.status import describe_at_risk
from outlast.tools.runs.location import (
    RunLocation,
    add_json_option,
    find_run,
    find_runs,
    in_parallel,
    make_parser,
    normalize,
)
from outlast.tools.runs.reader import read_status
from outlast.utils.messages.cli_args import Parser
from outlast.utils.messages.formatting import (
    format_age,
    format_bytes,
    format_duration,
    format_time,
    join_some,
    to_jsonable,
)
from outlast.utils.messages.plain_text import single_line

EXIT_UNFINISHED = 7
"""The exit code of `outlast status` for a run that is in progress, or that a launch would continue."""
EXIT_RUN_FAILED = 8
"""The same for a run whose last launch has failed. Exit code 1 says that the command itself has."""
_EXIT_CODES = (
    f"exit code: {EXIT_OK} if the run has finished, {EXIT_HALTED} if `outlast stop` has stopped it, "
    f"{EXIT_RUN_FAILED} if it has failed, and otherwise {EXIT_UNFINISHED}"
)


def status_command(args: Sequence[str]) -> int:
    """Run `outlast status RUN [--json]`, and return an exit code that gives the run's state."""
    parser = make_parser("status", "Show a run's state and its cause, its progress and its hosts.", _EXIT_CODES)
    add_json_option(parser)
    options = parser.parse_args(args)
    location = find_run(options.run)
    _, status = read_status(location)
    if options.json:
        print(json.dumps(to_jsonable(_summary(location, status) | _details(status)), indent=2))
    else:
        print_table([*_status_rows(location, status)])
    return exit_code_of(status)


def ls_command(args: Sequence[str]) -> int:
    """Run `outlast ls [PREFIX] [--depth N] [--json]`, and return the exit code."""
    parser = Parser("outlast ls", description="List the runs in a bucket or a directory.", allow_abbrev=False)
    parser.add_argument("prefix", metavar="PREFIX", nargs="?", default=".", help="a URL or a directory (default: .)")
    parser.add_argument("--depth", type=int, default=3, metavar="N", help="directory levels to search (default: 3)")
    add_json_option(parser)
    options = parser.parse_args(args)
    if options.depth < 0:
        parser.error(f"--depth {options.depth}: expected 0 or more")
    prefix = normalize("PREFIX", options.prefix)

    def summarize(address: str) -> dict[str, Any]:
        location = RunLocation.at(address)
        return _summary(location, read_status(location, is_brief=True)[1])

    runs = in_parallel(summarize, find_runs(prefix, options.depth))
    runs.sort(key=lambda run: run["last_seen_s"] or 0.0)
    if options.json:
        print(json.dumps(runs, indent=2))
    elif runs:
        print_table([("RUN", "STATE", "STEP", "LAST SEEN", "SIZE", "SPEED", "TIME LEFT"), *map(_list_row, runs)])
    else:
        print(single_line(f"no runs within {options.depth} levels of {prefix}"))
    return EXIT_OK


def exit_code_of(status: Mapping[str, Any]) -> int:
    """Return the exit code of `outlast status` for a `run_status`."""
    if status["state"] == "stopped" and status["stop"]:
        return EXIT_HALTED
    return {"finished": EXIT_OK, "failed": EXIT_RUN_FAILED}.get(status["state"], EXIT_UNFINISHED)


def print_table(rows: Sequence[Sequence[str]]) -> None:
    """Print rows in aligned columns, without wrapping them. Control characters in the cells have no effect."""
    cells = [[*map(single_line, row)] for row in rows]
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    for row in cells:
        print("  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip())


def _summary(location: RunLocation, status: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields that both commands report."""
    return {
        "run": location.address,
        "state": status["state"],
        "cause": status["why"] if status["why"] != status["state"] else "",
        "training": status["training"],
        "step": status["step"],
        "steps": status["steps"] or None,
        "expected_steps": status["expected_steps"] or None,
        "epoch": status["epoch"] or None,
        "epochs": status["epochs"] or None,
        "last_seen_s": round(max(0.0, status["now"] - status["heard"]), 1) if status["heard"] else None,
        "bytes": sum(location.files.values()),
        "rate": status["rate"] if status["state"] in ("training", "waiting") else None,
        "rate_unit": status["rate_unit"],
        "left_s": status["left_s"],
    }


def _details(status: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields that only `outlast status` reports."""
    return {
        "loss": status["loss"],
        "is_loss_nonfinite": bool(status["loss_warning"]),
        "checkpoint_step": status["save"]["step"] if status["save"] else 0,
        "at_risk": status["at_risk"],
        "hosts": status["live_hosts"],
        "left_out": status["left_out"],
        "machine_hours": status["machine_hours"],
        "lost_s": status["lost_s"],
        "skipped_updates": status["num_skipped"],
        "lost_with_leader": status["lost_with_leader"],
        "resumes": status["resumes"],
        "last_failure": status["last_failure"],
        "is_stop_requested": bool(status["stop"]),
    }


def _format_step(run: Mapping[str, Any]) -> str:
    training = f" in training {run['training']}" if run["training"] > 1 else ""
    return format_steps(run["step"], run["steps"] or 0, run["expected_steps"] or 0) + training


def _list_row(run: Mapping[str, Any]) -> tuple[str, ...]:
    size = format_bytes(run["bytes"])
    return run["run"], run["state"], _format_step(run), _format_last_seen(run), size, *_format_pace(run)


def _format_pace(run: Mapping[str, Any]) -> tuple[str, str]:
    """Return a run's speed and the time that it still needs, each of which is "" if it is unknown."""
    time_left = "" if run["left_s"] is None else f"about {format_duration(run['left_s'])}"
    return format_rate(run["rate"] or 0.0, run["rate_unit"]), time_left


def _format_last_seen(run: Mapping[str, Any]) -> str:
    return "never" if run["last_seen_s"] is None else f"{format_age(run['last_seen_s'])} ago"


def _format_checkpoint(step: int, last_finite_step: int | None) -> str:
    if last_finite_step is None:
        return f"step {step}" if step else "none"
    earlier = f"the last with finite weights is of step {last_finite_step}" if last_finite_step else "so do all others"
    return f"step {step}, which has NaN or infinite weights; {earlier}"


def _status_rows(location: RunLocation, status: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield the label and the text of each line that applies to a run."""
    summary = _summary(location, status)
    save = status["save"] or {"step": 0, "last_finite_step": None, "failed": "", "store_failed": ""}
    yield "run", location.address
    yield "state", status["state"]
    if summary["cause"]:
        yield "cause", summary["cause"]
    if status["stop"]:
        yield "stop", status["stop"]
    if (failure := status["last_failure"]) and status["state"] != "failed":
        yield "last failure", f"at {format_time(failure['t'])}, exit code {failure['code']}: {failure['reason']}"
    yield "step", _format_step(summary) + (", if the loops run to their end" if status["expected_steps"] else "")
    if status["epoch"]:
        yield "epoch", format_epoch(status["epoch"], status["epochs"])
    yield from (row for row in zip(("speed", "time left"), _format_pace(summary), strict=True) if row[1])
    if status["loss_text"]:
        yield "loss", status["loss_text"]
    if status["skipped"]:
        yield "skipped", status["skipped"]
    if status["resumes"]:
        yield "resumes", status["resumes"]
    yield "checkpoint", _format_checkpoint(save["step"], save["last_finite_step"])
    if problem := save["store_failed"] or save["failed"]:
        yield "can't save", problem
    yield "at risk", describe_at_risk(status["at_risk"]) or "nothing"
    yield "hosts", join_some(status["live_hosts"], limit=10) or "none"
    for each in status["left_out"]:
        yield "left out", each["reason"]
    if status["machine_hours"] is not None:
        yield "machine-hours", f"{status['machine_hours']:,.2f}"
    if status["time_spent"]:
        yield "time spent", status["time_spent"]
    if lost_time := format_lost_time(status["lost_s"] or 0.0):
        yield "time lost", f"about {lost_time}, to failures"
    yield "last seen", _format_last_seen(summary)
    warnings = (status["loss_warning"], *status["suspect"], *status["lost_with_leader"], status["damaged"])
    for warning in filter(None, warnings):
        yield "warning", warning
    if status["state"] == "failed":
        yield "to see the log", f"outlast logs {shlex.quote(location.address)}"
