"""The command `outlast audit RUN [OTHER_RUN] [--with DIR] [--json]` and its text and JSON reports."""

import dataclasses
import json
import sys
from collections.abc import Mapping, Sequence
from typing import Any

from rich.console import Console
from rich.table import Table
from rich.text import Text

from outlast.audit.event_source import open_run
from outlast.audit.semisync_checks import SemiSyncStats
from outlast.audit.verdict import Audit, Comparison, audit_run, compare
from outlast.core.events import known_steps
from outlast.core.events.skipped_updates import are_most_skipped, describe_skipped
from outlast.errors import EXIT_FAILED, EXIT_OK, EXIT_REFUSED, UserError
from outlast.utils.messages.cli_args import Parser
from outlast.utils.messages.formatting import pluralize, to_jsonable
from outlast.utils.messages.plain_text import single_line

MAX_SHOWN = 20
"""The maximum number of findings that are listed. The reported count includes all of them."""
DESCRIPTION = "Verify a run's guarantees from its event log. `outlast docs operations` explains the metrics."
_NOT_OBSERVED = "not observed"
_NOT_REPRODUCIBLE = "Groups that commit a step together stay equal, but a step that is redone may give other weights"


def audit_command(args: list[str]) -> int:
    """Run `outlast audit`, which checks one run's events and optionally compares them with a second run's.

    Returns:
        0 if all checks pass (and both runs have the same trajectory), 1 if not, 2 if there is nothing to check.
    """
    parser = Parser(prog="outlast audit", description=DESCRIPTION)
    parser.add_argument("run", metavar="RUN", help="run directory, or checkpoint store URL such as s3://bucket/run")
    parser.add_argument("other", metavar="OTHER_RUN", nargs="?", help="also check that this run is bitwise identical")
    text = "also read the events in the run directory of another host of RUN; can be repeated"
    parser.add_argument("--with", dest="hosts", metavar="DIR", action="append", default=[], help=text)
    parser.add_argument("--json", action="store_true", help="print the report as JSON")
    try:
        options = parser.parse_args(args)
        names: list[str] = [options.run, *([options.other] if options.other is not None else [])]
        audits = [_audit(names[0], options.hosts), *map(_audit, names[1:])]
    except SystemExit:  # after --help
        return EXIT_OK
    except UserError as e:
        print(single_line(f"outlast: {e}"), file=sys.stderr)
        return e.exit_code
    comparison = compare(*audits) if len(audits) == 2 else None
    if options.json:
        print(json.dumps(_json_report(audits, names, comparison), indent=2, allow_nan=False))
    else:
        _print_report(audits, names, comparison)
    if all(_is_empty(a) for a in audits):
        return EXIT_FAILED if any(a.failure for a in audits) else EXIT_REFUSED
    passed = not any(a.broken for a in audits) and (comparison is None or comparison.same)
    return EXIT_OK if passed else EXIT_FAILED


def _audit(run: str, other_hosts: Sequence[str] = ()) -> Audit:
    with open_run(run, other_hosts) as recorded:
        return audit_run(recorded)


# --- JSON ------------------------------------------------------------------------------------------


def to_json(a: Audit, run: str = "RUN") -> dict[str, Any]:
    """Convert an audit result to a JSON-compatible dictionary, omitting the per-step history.

    Non-finite numbers become None. `run` is the run's name in the commands that verify suspect steps.
    """
    rounds = dataclasses.replace(a.rounds, history=(), versions=()) if a.rounds else None
    out = to_jsonable(dataclasses.asdict(dataclasses.replace(a, trajectory={}, history=(), digests={}, rounds=rounds)))
    if a.rounds:
        del out["rounds"]["history"], out["rounds"]["versions"], out["rounds"]["target_name"]
        out["rounds"]["committed"] = len(a.rounds.history)
    for omitted in ("trajectory", "history", "digests"):
        del out[omitted]
    out["suspect"] = [dataclasses.asdict(s) | {"verify": s.verify_command(run)} for s in a.suspect]
    return out | {"broken": list(a.broken[:MAX_SHOWN]), "broken_count": len(a.broken)}


def _json_report(audits: list[Audit], names: list[str], comparison: Comparison | None) -> dict[str, Any]:
    if comparison is None:
        return to_json(audits[0], names[0])
    return to_jsonable(dataclasses.asdict(comparison)) | {"runs": [*map(to_json, audits, names)]}


# --- Text report -----------------------------------------------------------------------------------


def incident_table(a: Audit) -> Table:
    """Return a table of a run's incidents and their costs: seconds, and lost microbatches or inner steps."""
    table = Table(title="incidents", title_justify="left", box=None, pad_edge=False, header_style="bold")
    table.add_column("step", justify="right")
    table.add_column("incident")
    for name in ("detect s", "re-form s", "gap s", "heal s", "inner steps lost" if a.rounds else "microbatches redone"):
        table.add_column(name, justify="right")
    if a.rounds:
        table.add_column("unsynchronized updates lost")
    for i in a.incidents:
        group = "" if i.group is None else f" g{i.group}"
        times = ["" if s is None else f"{s:.2f}" for s in (i.detect_s, i.reform_s, i.gap_s, i.heal_s)]
        if a.rounds:
            lost = "" if i.redone_units is None else _format_inner_steps(a.rounds, i.redone_units)
            times += [lost, _format_unsent(a.rounds, i.never_sent or {})]
        else:
            times.append("" if i.redone_units is None else str(i.redone_units))
        trigger = f" ({i.stopped_by})" if i.stopped_by else ""
        table.add_row(str(i.step), _literal(i.kind + group + trigger), *times)
    if (other := a.redone_units - sum(i.redone_units or 0 for i in a.incidents)) > 0:
        table.add_row("", "other", "", "", "", "", _format_inner_steps(a.rounds, other) if a.rounds else str(other))
    return table


def _format_inner_steps(rounds: SemiSyncStats, microbatches: int) -> str:
    """Convert a microbatch count to the equivalent number of semi-synchronous inner steps, formatted for display."""
    return f"{microbatches / max(rounds.step_units, 1):.3g}"


def _format_unsent(rounds: SemiSyncStats, microbatches: Mapping[int, int]) -> str:
    """Format how many steps of updates were lost for each model fragment, as in `fragment 1: 6 steps`."""
    return ", ".join(f"fragment {f}: {_format_inner_steps(rounds, count)} steps" for f, count in microbatches.items())


def _print_report(audits: list[Audit], names: list[str], comparison: Comparison | None) -> None:
    # Redirected output would default to 80 columns, which truncates the tables.
    console = Console(highlight=False, width=None if sys.stdout.isatty() else 160)
    for a, name in zip(audits, names, strict=False):
        console.print(_summary(a, name))
        if a.incidents:
            console.print()
            console.print(incident_table(a))
        for note in a.notes[:MAX_SHOWN]:
            console.print(_literal(f"note: {note}"), soft_wrap=True)
        _print_findings(console, a, name)
    if comparison is not None:
        suspect = [name for a, name in zip(audits, names, strict=False) if a.suspect]
        caveat = f"; there are suspect steps in {' and '.join(suspect)}" if suspect else ""
        style = "bold" if comparison.same and not caveat else "bold red"
        console.print(_literal(_describe_comparison(comparison, audits) + caveat), style=style, soft_wrap=True)


def _print_findings(console: Console, a: Audit, name: str) -> None:
    for suspect in a.suspect:
        console.print(Text.assemble(("warning:", "bold red"), " ", _literal(suspect.describe(name))), soft_wrap=True)
    violations = a.broken[len(a.suspect) :]
    for text in violations[:MAX_SHOWN]:
        console.print(Text.assemble(("violation:", "bold red"), " ", _literal(text)), soft_wrap=True)
    if len(violations) > MAX_SHOWN:
        console.print(f"… and {len(violations) - MAX_SHOWN} more")
    console.print()


def _literal(text: str) -> Text:
    """Return text that is displayed as it is: markup, emoji codes and terminal escapes have no effect."""
    return Text(single_line(text))


def _is_empty(a: Audit) -> bool:
    """Return whether the run has neither committed steps nor violations."""
    return not a.committed_steps and not a.broken


def _summary(a: Audit, name: str) -> Table:
    table = Table(box=None, show_header=False, pad_edge=False)
    table.add_column(style="dim", no_wrap=True)
    table.add_column(overflow="fold")
    count = len(a.broken) - len(a.suspect)
    problems = ["suspect steps"] if a.suspect else []
    if count:
        problems.append(pluralize(count, "violation"))
    verdict = f"[bold red]{', '.join(problems)}[/]" if a.broken else "[bold green]all checks passed[/]"
    if caveats := _caveats(a):
        verdict += f", but {' and '.join(caveats)}"
    table.add_row("run", _literal(name))
    if a.failure:
        table.add_row("last launch", _literal(f"failed with {a.failure}"))
    if a.earlier_failure:
        table.add_row("a launch", _literal(f"failed with {a.earlier_failure}"))
    if _is_empty(a):
        table.add_row("verdict", "[bold]nothing to check[/]: no step was committed")
        table.add_row("groups, process starts", f"{a.groups}, {a.lives}")
        return table
    rounds = f" in {len(a.rounds.history)} rounds" if a.rounds else ""
    unfinished = "" if a.finished else " (not finished)"
    skipped = describe_skipped([step.skipped for step in a.history if step.skipped], a.committed_steps)
    microbatches = _NOT_OBSERVED if a.units_exactly_once is None else _yes_no(a.units_exactly_once)
    rows = [
        ("verdict", verdict),
        ("steps committed", f"{a.committed_steps} of {known_steps(a.steps) or '?'}{rounds}{unfinished}"),
        *([("updates skipped", _literal(skipped))] if skipped else ()),
        ("each microbatch used once", microbatches),
        ("each sample used once", _describe_samples(a)),
        *([("averaging weights correct", _yes_no(a.rounds.weights_right))] if a.rounds else ()),
        ("shared weights equal" if a.rounds else "digests equal", _yes_no(a.digests_equal)),
        *([("reproducible", _literal(f"no: {a.nondeterminism}. {_NOT_REPRODUCIBLE}"))] if a.nondeterminism else ()),
        *([("resumes", _literal(a.resumes))] if a.resumes else ()),
        *([("float accumulation", _describe_shares(a))] if a.accumulation == "float" and not a.rounds else ()),
        ("final digest", _literal(a.final_digest or "none logged")),
        ("final loss", "none" if a.final_loss is None else repr(a.final_loss)),
        ("groups, process starts", f"{a.groups}, {a.lives}"),
        ("goodput", "none" if a.goodput is None else f"{a.goodput:.3f}"),
        *(_semisync_rows(a, a.rounds) if a.rounds else [("microbatches redone", str(a.redone_units))]),
        *([("microbatches rechecked", f"{a.checked_units}, each by a second group")] if a.checked_units else ()),
        ("committed twice", _format_steps(a.twice_committed, "round" if a.rounds else "step")),
    ]
    for row in rows:
        table.add_row(*row)
    return table


def _caveats(a: Audit) -> list[str]:
    """Return what a reader must know besides the result of the checks."""
    caveats = list[str]()
    if a.failure:
        caveats.append("the run has failed")
    elif a.state in ("stopped", "preempted"):
        caveats.append(f"{'its last launch' if a.finished else 'the run'} was {a.state}")
    elif not a.finished:
        caveats.append("the run isn't finished")
    if are_most_skipped(a.skipped_updates, a.committed_steps):
        caveats.append("most updates were skipped")
    if a.finished and not a.rounds and (unchecked := a.steps - a.committed_steps):
        caveats.append(f"{pluralize(unchecked, 'step')} had no events to check")
    return caveats


def _describe_samples(a: Audit) -> str:
    if a.samples_exactly_once is None:
        return _NOT_OBSERVED
    if not (a.samples_exactly_once or a.broken):
        return "not guaranteed: see the notes"
    return _yes_no(a.samples_exactly_once)


def _describe_shares(a: Audit) -> str:
    if not a.shares:
        return "in no fixed order"
    return f"in the order of {pluralize(a.shares[0], 'group')} with {pluralize(a.shares[1], 'rank')}"


def _semisync_rows(a: Audit, r: SemiSyncStats) -> list[tuple[str, str]]:
    """Return the summary rows for a semi-synchronous run's lost work and network traffic."""
    sent = f"{r.sent_bytes / 1e6:,.1f} MB"
    if r.bytes_per_token:
        sent += f", {r.bytes_per_token:.3g} bytes per {r.target_name}"
        if r.gradient_bytes_per_token:
            sent += f" (all-reducing fp32 gradients every step: {r.gradient_bytes_per_token:,.0f}"
            sent += f", {r.gradient_bytes_per_token / r.bytes_per_token:.3g} times as many)"
    lost = f"{_format_inner_steps(r, a.redone_units)}, redone by other groups" if a.redone_units else "none"
    return [
        ("inner steps lost", lost),
        ("unsynchronized updates lost", _format_unsent(r, r.never_sent) or "none"),
        ("updates excluded", _format_steps(tuple(c.round for c in r.history if c.excluded), "round")),
        ("sent by all groups", sent),
    ]


def _format_steps(steps: tuple[int, ...], noun: str) -> str:
    shown = ", ".join(map(str, steps[:MAX_SHOWN])) + (" …" if len(steps) > MAX_SHOWN else "")
    return f"{pluralize(len(steps), noun)}: {shown}" if steps else "none"


def _yes_no(value: bool | None) -> str:
    if value is None:
        return "none to compare"
    return "yes" if value else "[bold red]no[/]"


def _describe_comparison(comparison: Comparison, audits: list[Audit]) -> str:
    d = comparison.difference
    is_semisync = all(a.rounds for a in audits)
    noun = "round" if is_semisync else "step"
    if d is not None and is_semisync and d.field == "groups" and d.step:
        losses = " and ".join("none" if a.final_loss is None else f"{a.final_loss:.4f}" for a in audits)
        return (
            f"different trajectories: the first {comparison.common_steps} rounds are bitwise identical, but in round "
            f"{d.step} the work was assigned differently: {_format_assignment(d.a)} in the first run, "
            f"{_format_assignment(d.b)} in the second; semi-synchronous results depend on which groups participate, "
            f"so only the losses are comparable after that (final losses: {losses})"
        )
    if d is not None:
        where = f"{noun} {d.step}, " if d.step else ""
        text = f"different trajectories: {where}{d.field} is {d.a!r} in the first run and {d.b!r} in the second"
        if d.step and audits[0].shares != audits[1].shares:  # at step 0, the settings differ
            first, second = map(_describe_shares, audits)
            text += f"; they round differently, because the first adds gradients {first}, and the second {second}"
        return text
    if not comparison.same:
        return f"cannot compare trajectories: no {noun} was committed in both runs"
    digests = f"{comparison.common_digests} digests"
    if comparison.other_versions:
        return (
            f"same trajectory: {comparison.common_steps} {noun}s and {digests} in common; "
            f"{comparison.other_versions} {noun}s were computed by different versions of outlast and agree up to "
            "rounding, all else is bitwise identical"
        )
    return f"same trajectory: {comparison.common_steps} {noun}s and {digests} in common, all bitwise identical"


def _format_assignment(groups: Mapping[str, str]) -> str:
    return ", ".join(f"{group or 'all of'} {work}" for group, work in groups.items() if work) or "none"
