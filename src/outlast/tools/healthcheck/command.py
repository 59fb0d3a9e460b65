"""The command `outlast check [--seconds S] [--memory GB] [--json]` and its report."""

import argparse
import json
import math
import os
import socket
import sys
from collections.abc import Mapping, Sequence
from itertools import groupby
from typing import Any

from rich.console import Console
from rich.markup import escape
from rich.table import Table

from outlast.errors import EXIT_CORRUPTION, EXIT_FAILED, EXIT_OK
from outlast.tools.healthcheck.results import CheckResult, Component, WorkerFailure
from outlast.tools.healthcheck.verdict import Verdict, format_components, judge
from outlast.utils.messages.cli_args import Parser
from outlast.utils.messages.log import logger

DESCRIPTION = (
    "Test this host for silent data corruption: repeated training computations must give bitwise identical results "
    "on each core and GPU, and memory must return what was written."
)


def check_command(args: Sequence[str]) -> int:
    """Run `outlast check`, which tests this host's cores, GPUs and memory for silent data corruption.

    Returns:
        0 if no fault was found, 5 if a core or GPU is faulty, 1 if one of them returned no result.
    """
    parser = Parser(prog="outlast check", description=DESCRIPTION)
    parser.add_argument("--seconds", type=_positive, default=60.0, help="approximate duration (default: 60)")
    text = "maximum memory to test on the host and on each GPU (default: 75%% of free memory)"
    parser.add_argument("--memory", type=_positive, default=math.inf, metavar="GB", help=text)
    parser.add_argument("--json", action="store_true", help="print the results as JSON")
    options = parser.parse_args(args)
    host = socket.gethostname()
    if not options.json:
        logger.info(f"{host}: testing every core and GPU for about {options.seconds:g} s")
    os.environ.setdefault("MKL_CBWR", "AUTO")  # otherwise multithreaded MKL is not guaranteed to be reproducible
    os.environ["OPENBLAS_NUM_THREADS"] = "1"  # OpenBLAS starts its threads on import, and this process will fork
    from outlast.tools.healthcheck.devices import check_all_devices  # deferred because it imports torch

    outcomes = check_all_devices(options.seconds, options.memory * 1e9)
    verdict = judge(outcomes)
    if options.json:
        print(json.dumps(_json_report(host, outcomes, verdict), indent=2))
    else:
        _print_report(host, outcomes, verdict)
    return EXIT_CORRUPTION if verdict.faulty else EXIT_FAILED if verdict.unresponsive else EXIT_OK


def _positive(text: str) -> float:
    try:
        number = float(text)
    except ValueError:
        number = 0.0
    if not 0 < number < math.inf:
        raise argparse.ArgumentTypeError(f"{text}: expected a positive number")
    return number


def _json_report(
    host: str, outcomes: Mapping[Component, CheckResult | WorkerFailure], verdict: Verdict
) -> dict[str, Any]:
    parts = dict[str, Any]()
    for part, outcome in sorted(outcomes.items()):
        parts[format_components([part])] = {
            "wrong": verdict.faulty.get(part, []),
            "lost": verdict.unresponsive.get(part),
        }
        if isinstance(outcome, CheckResult):
            results = {work: results.total() for work, results in outcome.results.items()}
            parts[format_components([part])] |= {"results": results, "memory_bytes": outcome.memory.num_bytes}
    return {"host": host, "wrong": bool(verdict.faulty), "parts": parts, "notes": verdict.notes}


def _print_report(host: str, outcomes: Mapping[Component, CheckResult | WorkerFailure], verdict: Verdict) -> None:
    """Print the hardware test results as a table, with the healthy cores or GPUs merged into one row."""
    table = Table(box=None, pad_edge=False, header_style="bold")
    table.add_column("device", no_wrap=True)
    table.add_column("results", justify="right")
    table.add_column("memory GB", justify="right")
    table.add_column("status", overflow="fold")
    problems = {**{part: [f"no result: {failure}"] for part, failure in verdict.unresponsive.items()}, **verdict.faulty}
    for _, same_category in groupby(sorted(outcomes), lambda part: part.category):
        parts = list(same_category)
        if healthy := [part for part in parts if part not in problems]:
            table.add_row(format_components(healthy), *_format_amounts(outcomes, healthy), "[green]ok[/]")
        for part in parts:
            for reason in problems.get(part, ()):
                table.add_row(
                    format_components([part]), *_format_amounts(outcomes, [part]), f"[bold red]{escape(reason)}[/]"
                )
    console = Console(highlight=False, width=None if sys.stdout.isatty() else 160)
    console.print(table)
    for note in verdict.notes:
        console.print(f"note: {escape(note)}", soft_wrap=True)
    names = ", ".join(format_components([part]) for part in verdict.faulty or verdict.unresponsive)
    if verdict.faulty:
        text = f"[bold red]{host} has a hardware fault[/]: {names}; train on another host until it is repaired"
    elif verdict.unresponsive:
        text = f"[bold red]{host} was not fully checked[/]: {names} returned no result"
    else:
        text = f"[bold green]{host}: no faults found[/]"
    console.print(text, soft_wrap=True)


def _format_amounts(
    outcomes: Mapping[Component, CheckResult | WorkerFailure], parts: Sequence[Component]
) -> tuple[str, str]:
    """Format the number of compared results and the gigabytes of tested memory."""
    completed = [outcome for part in parts if isinstance(outcome := outcomes[part], CheckResult)]
    results = sum(results.total() for outcome in completed for results in outcome.results.values())
    memory = sum(outcome.memory.num_bytes for outcome in completed) / 1e9
    return f"{results:,}" if results else "", f"{memory:.1f}" if memory else ""
