"""Formats the outcome of a replay, as text and as JSON."""

import dataclasses
import math
import shlex
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from outlast.core.events import to_ranges
from outlast.tools.replay.comparison import Difference
from outlast.tools.replay.outcome import Contributor, Outcome
from outlast.utils.messages.formatting import format_duration, pluralize, to_jsonable
from outlast.utils.messages.plain_text import escape_controls, single_line

MAX_MICROBATCH_ROWS = 32
NUM_LAYERS = 5
NUM_SAMPLES = 4
MAX_SAMPLES = 32
_MAX_SHOWN_IDS = 64
_MAX_NAMED_GROUPS = 3
_MIN_ANNOUNCED_S = 30.0
_FIELDS = {
    "tokens": "number of targets",
    "loss": "loss",
    "grad_norm": "gradient norm",
    "lr": "learning rate",
    "skipped": "decision to skip the update",
    "data": "hash of the samples",
    "gradient": "hash of the gradient",
    "digest": "digest of the state",
}


def describe_plan(begin: int, end: int, step_s: float) -> str:
    """Return the line that says how much a replay has to compute."""
    origin = f"the checkpoint of step {begin}" if begin else "the start of the run"
    seconds = step_s * (end - begin)
    estimate = f", about {format_duration(seconds)} at the run's speed" if seconds >= _MIN_ANNOUNCED_S else ""
    return f"replaying {pluralize(end - begin, 'step')} from {origin} to step {end}{estimate}"


def to_json(run_dir: Path, outcome: Outcome) -> dict[str, Any]:
    """Return an outcome as strict JSON, in which non-finite numbers are null."""
    return to_jsonable({"run": str(run_dir), "verdict": outcome.verdict, **dataclasses.asdict(outcome)})


# The verdict ---------------------------------------------------------------------------------------


def describe_inconclusive(outcome: Outcome) -> str:
    """Return the one line that explains why a difference need not be corruption."""
    difference = outcome.difference
    assert difference
    earlier = groups = ""
    if outcome.matched_steps:  # then the cause matters only now, if at all
        earlier = f", after {pluralize(outcome.matched_steps, 'matching step')}"
        wrong = {*difference.microbatches}
        names = [_describe_group(x) for x in outcome.computed_by if not wrong or wrong & {*x.microbatches}]
        groups = f", computed by {', '.join(names[:_MAX_NAMED_GROUPS])}"
        if len(names) > _MAX_NAMED_GROUPS:
            groups += ", …"
    return single_line(
        f"can't confirm step {difference.step}{earlier}: {'; '.join(outcome.causes)}. So the difference need not be "
        f"corruption ({_describe_values(difference)}{groups}); replay with the run's code, data and platform"
    )


def verdict_lines(run_dir: Path, outcome: Outcome) -> Iterator[str]:
    """Yield the lines that report a match or a mismatch."""
    if not (difference := outcome.difference):
        yield from _match_lines(outcome)
        return
    yield f"MISMATCH: step {difference.step} is the first wrong step: {_describe_values(difference)}"
    for each in outcome.computed_by:
        wrong = sorted({*difference.microbatches} & {*each.microbatches})
        mark = f"; WRONG LOSS in {_describe_microbatches(wrong)}" if wrong else ""
        yield single_line(f"  {_describe_group(each)} computed {_describe_microbatches(each.microbatches)}{mark}")
    if outcome.matched_steps:
        yield f"{_describe_steps(outcome.checkpoint + 1, outcome.checkpoint + outcome.matched_steps)} matched"
    yield from (single_line(f"note: {note}") for note in outcome.notes)
    yield "to test a host: outlast check"
    run = shlex.quote(str(run_dir))
    step = min(outcome.verified_step, difference.step - 1)
    yield single_line(f"to continue from a verified state: outlast branch {run} NEW --step {step}")


def _match_lines(outcome: Outcome) -> Iterator[str]:
    losses = "losses" if outcome.has_exact_losses else "losses as an earlier release rounded them"
    compared = [losses, "gradient hashes" if outcome.has_gradient_hashes else "gradient norms"]
    if outcome.matched_digests:
        compared.append(pluralize(outcome.matched_digests, "state digest"))
    steps = _describe_steps(outcome.checkpoint + 1, outcome.last_step)
    yield f"verified: the replay of {steps} is bitwise identical to the record ({', '.join(compared)})"
    if outcome.unrecorded_steps:
        yield f"note: {pluralize(outcome.unrecorded_steps, 'step')} had no event here; later steps confirm them"
    if not outcome.step and not outcome.has_gradient_hashes and outcome.verified_step < outcome.last_step:
        yield f"note: no digest follows step {outcome.verified_step}, so an error too small for the norms could remain"


def _describe_values(difference: Difference) -> str:
    recorded, replayed = (v[:16] if isinstance(v, str) else v for v in (difference.recorded, difference.replayed))
    return f"the {_FIELDS[difference.field]} is {recorded} in the run and {replayed} in the replay"


def _describe_steps(first: int, last: int) -> str:
    return f"step {last}" if first == last else f"steps {first} to {last}"


def _describe_microbatches(indices: Sequence[int]) -> str:
    noun = "microbatches" if len(indices) > 1 else "microbatch"
    return f"{noun} {to_ranges(indices)}"


def _describe_group(group: Contributor) -> str:
    mark = " (quarantined)" if group.is_quarantined else ""
    return f"{group.group}:{group.incarnation} on {group.host or 'an unrecorded host'}{mark}"


# The inspected step --------------------------------------------------------------------------------


def step_lines(step: Mapping[str, Any], num_samples: int | None) -> Iterator[str]:
    """Yield the lines that explain an inspected step, with the `num_samples` most suspicious samples."""
    rate = "" if step["lr"] is None else f", learning rate {_number(step['lr'])}"
    summary = f"loss {_number(step['loss'])}, gradient norm {_number(step['grad_norm'])}{rate}"
    yield single_line(f"step {step['step']}: {summary}{f'; skipped: {why}' if (why := step['skipped']) else ''}")
    if repr(recorded := step["recorded"]["loss"]) != repr(step["loss"]) and not math.isclose(recorded, step["loss"]):
        yield f"the run itself had loss {_number(recorded)}, gradient norm {_number(step['recorded']['grad_norm'])}"
    yield ""
    yield from _microbatch_table(step["microbatches"], step["computed_by"])
    if layers := step["layers"][:NUM_LAYERS]:
        total = sum(layer["grad_norm"] ** 2 for layer in step["layers"]) or 1.0
        rows = [(x["name"], _number(x["grad_norm"]), f"{x['grad_norm'] ** 2 / total:.0%}") for x in layers]
        yield from ("", *_table(("largest gradients", "norm", "of the squared norm"), rows, "<>>"))
    yield from ("", _describe_non_finite(step["non_finite"], step["microbatches"]))
    yield from _sample_lines(step["microbatches"], num_samples)


def _microbatch_table(microbatches: Sequence[Mapping[str, Any]], groups: Sequence[Contributor]) -> Iterator[str]:
    owners = {index: f"{x.group} {x.host}".strip() for x in groups for index in x.microbatches}
    if len(owners) != len(microbatches):  # other ranks have divided the step differently
        owners = {}
    by_loss, by_norm = (sorted(microbatches, key=lambda m, key=key: _rank(m[key])) for key in ("loss", "grad_norm"))
    shown = {m["index"] for m in (*by_loss[: MAX_MICROBATCH_ROWS // 2], *by_norm[: MAX_MICROBATCH_ROWS // 2])}
    rows = [
        (
            *(str(m["index"]), _number(m["loss"]), _number(m["grad_norm"]), str(m["weight"])),
            *(m["largest_gradient"] or "", owners.get(m["index"], "")),
        )
        for m in microbatches
        if m["index"] in shown or len(microbatches) <= MAX_MICROBATCH_ROWS
    ]
    yield from _table(("microbatch", "loss", "gradient norm", "weight", "largest in", "computed by"), rows, ">>>><<")
    if hidden := len(microbatches) - len(rows):
        yield f"… and {hidden:,} with lower losses and norms; --json lists all"


def _describe_non_finite(found: Mapping[str, Any] | None, microbatches: Sequence[Mapping[str, Any]]) -> str:
    if found:
        module = f"{found['module'] or 'the model'} ({found['type']})" if found["type"] else "outside all modules"
        where = f"{found['pass']} pass of microbatch {found['microbatch']}"
        return single_line(f"first non-finite value: {module}, {found['detail']}, in the {where}")
    if bad := [m["index"] for m in microbatches if not math.isfinite(m["loss"] + m["grad_norm"])]:
        return f"first non-finite value: outside all modules, in the loss of microbatch {bad[0]}"
    return "no non-finite values"


def _sample_lines(microbatches: Sequence[Mapping[str, Any]], count: int | None) -> Iterator[str]:
    """Yield the samples with the highest loss. If they have none of their own, the default is the worst microbatch."""
    samples = [(m, i, sample) for m in microbatches for i, sample in enumerate(m["samples"])]
    has_losses = all("loss" in sample for _, _, sample in samples)
    samples.sort(key=lambda x: (math.isfinite(x[0]["grad_norm"]), _rank(x[2].get("loss", x[0]["loss"]))))
    if count is None:
        count = NUM_SAMPLES if has_losses else min(len(samples[0][0]["samples"]), MAX_SAMPLES)
    shown = samples[:count]
    if shown:
        order = "by their loss" if has_losses else "by the loss of their microbatch"
        more = "; --samples N shows more" if len(shown) < len(samples) else ""
        yield from ("", f"{len(shown)} of {pluralize(len(samples), 'sample')}, {order}{more}")
    for microbatch, row, sample in shown:
        number = f" (sample {sample['index']})" if "index" in sample else f" (number {microbatch['number']})"
        loss = f", loss {_number(sample['loss'])}" if "loss" in sample else ""
        yield f"microbatch {microbatch['index']}, row {row}{number}{loss}:"
        ids = sample.get("token_ids", ())
        described = f"token ids {' '.join(map(str, ids[:_MAX_SHOWN_IDS]))}"
        if len(ids) > _MAX_SHOWN_IDS:
            described += " …"
        text = sample.get("text", sample.get("summary", described))
        # Colors are spelled out too, since they are part of the data.
        yield from (f"  | {line}" for line in escape_controls(text.replace("\x1b", r"\x1b")).split("\n"))


def _rank(value: float) -> float:
    """Return a sort key that puts non-finite and then large values first."""
    return -value if math.isfinite(value) else -math.inf


def _number(value: float | None) -> str:
    return "nan" if value is None else f"{value:.5g}"


def _table(header: Sequence[str], rows: Sequence[Sequence[str]], alignments: str) -> Iterator[str]:
    cells = [[*map(single_line, row)] for row in (header, *rows)]
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    for row in cells:
        yield "  ".join(f"{cell:{side}{n}}" for cell, side, n in zip(row, alignments, widths, strict=True)).rstrip()
