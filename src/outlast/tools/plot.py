"""The command `outlast plot`, which draws a run's loss, groups and incidents from its events. Does not import torch."""

import math
import warnings
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import accumulate, cycle
from pathlib import Path
from typing import TYPE_CHECKING, TypeGuard

from outlast.audit.event_source import open_run, report_skipped
from outlast.audit.incident_causes import find_disruptions
from outlast.audit.incidents import Incident, find_incidents
from outlast.audit.records import Branch, Commit, Round, Validation
from outlast.audit.run_model import RecordedRun
from outlast.audit.semisync_history import round_history
from outlast.config import MAX_LEASED, is_folder
from outlast.core.events import to_spans
from outlast.errors import DataError, StorageError, UserError
from outlast.utils.libraries import require_library
from outlast.utils.messages.cli_args import Parser
from outlast.utils.messages.plain_text import single_line

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure
    from matplotlib.lines import Line2D
    from matplotlib.text import Text

COLORS = ("#0072B2", "#D55E00", "#009E73", "#CC79A7", "#E69F00", "#56B4E9")
"""The Okabe-Ito palette, which is colorblind-safe."""
GREY = "#8A8A8A"
RED = "#C1272D"
MARKS = {
    "kill": ("x", "killed"),
    "crash": ("x", "killed"),
    "stop": ("s", "paused"),
    "join": ("^", "joined"),
    "leave": ("v", "left"),
    "lighthouse": ("D", "lighthouse lost"),
    "lost": ("x", "dropped out"),
    "rollback": ("<", "rolled back"),
    "bucket": ("d", "bucket lost"),
    "failed attempt": ("|", "step retried"),
}
"""The marker and legend label for each kind of incident."""
MAX_GROUP_ROWS = 16
"""The maximum number of groups that get a row each in the timeline. With more, only the group count is drawn."""
_MAX_POINTS = 500
"""Beyond this many steps, the raw loss is drawn as a band, because a noisy line takes kilobytes per step to render."""
_MAX_NAME_CHARS = 80


@dataclass(frozen=True)
class PlotData:
    """The data plotted for one run.

    Attributes:
        name: The name of the run directory.
        loss: The mean loss of each step, where it is finite.
        lr: The learning rate of each step.
        validation: The validation loss, by step.
        members: The steps to which each group contributed, ascending.
        incidents: The incidents, in time order.
        loss_unit: The unit of the loss, or "" if it is unknown.
        branch_steps: The steps after which the run, or a run that it descends from, was branched.
    """

    name: str
    loss: dict[int, float]
    lr: dict[int, float]
    validation: dict[int, float]
    members: dict[int, list[int]]
    incidents: tuple[Incident, ...]
    loss_unit: str = ""
    branch_steps: tuple[int, ...] = ()


def plot_data(name: str, run: RecordedRun) -> PlotData:
    """Extract the data to plot from a run's records."""
    history = round_history(run)
    commits: Sequence[Commit | Round] = history.final_rounds if history else tuple(run.final_commits.values())
    last_step = max((x.start.steps for x in run.incarnations if x.start), default=math.inf)
    if late := [c for c in commits if c.step > last_step]:
        first = f"{late[0].life} committed step {late[0].step}, but the run has only {last_step} steps"
        report_skipped(len(late), first)
        commits = [c for c in commits if c.step <= last_step]
    members: dict[int, list[int]] = {incarnation.group: [] for incarnation in run.incarnations}
    last = 0
    for commit in commits:
        steps = list(range(max(last, commit.step - MAX_LEASED) + 1, commit.step + 1))  # a round covers several steps
        holders = (name for name, microbatches in commit.holders.items() if microbatches and name in run.by_name)
        for group in {run.by_name[name].group for name in holders}:
            members[group] += steps
        last = commit.step
    validations = sorted((v for x in run.incarnations for v in x.all(Validation)), key=lambda v: v.t)
    start = run.reference
    return PlotData(
        name,
        loss={c.step: c.loss for c in commits if _is_drawable(c.loss)},
        lr={c.step: c.lr if _is_drawable(c.lr) else math.nan for c in commits},
        validation={v.step: v.loss for v in validations if _is_drawable(v.loss)},
        members=dict(sorted(members.items())),
        incidents=find_incidents(run, find_disruptions(run), history),
        loss_unit=start.labels.loss_unit if start else "",
        branch_steps=tuple(r.step for r in run.launcher if isinstance(r, Branch)),
    )


def _is_drawable(value: float | None) -> TypeGuard[float]:
    """Return whether a value is finite, and small enough that sums and axis limits are too."""
    return value is not None and abs(value) < 1e100


def smooth(values: Sequence[float], width: int) -> list[float]:
    """Return the centered moving average over `width` values. The window shrinks at the ends."""
    sums = list(accumulate(values, initial=0.0))
    half = width // 2
    spans = ((max(0, i - half), min(len(values), i + half + 1)) for i in range(len(values)))
    return [(sums[hi] - sums[lo]) / (hi - lo) for lo, hi in spans]


def draw(runs: Sequence[PlotData]) -> "Figure":
    """Draw all runs' losses, then a group timeline for each run with several groups, then the learning rates."""
    from matplotlib.figure import Figure
    from matplotlib.ticker import MaxNLocator

    replicated = [run for run in runs if len(run.members) > 1]
    heights = [4.2, *(0.5 + 0.2 * min(len(run.members), MAX_GROUP_ROWS) for run in replicated), 0.7]
    figure = Figure(figsize=(9, sum(heights) + 0.8), dpi=160, layout="constrained")
    losses, *strips, rates = figure.subplots(len(heights), sharex=True, squeeze=False, height_ratios=heights)[:, 0]
    labels: dict[Line2D, str] = {}
    for run, color in zip(runs, cycle(COLORS)):
        labels |= _draw_loss(losses, run, color, is_only_run=len(runs) == 1)
        rates.plot(list(run.lr), list(run.lr.values()), color=color, linewidth=1.4)
    points = [y for run in runs for y in (*run.loss.values(), *run.validation.values())]
    losses.set_ylim(*_limits(points))
    unit = runs[0].loss_unit if len({run.loss_unit for run in runs}) == 1 else ""
    losses.set_ylabel(f"loss ({unit})" if unit else "loss")
    if len(runs) > 1 or runs[0].validation:
        lines = [line for line in losses.lines if line in labels]
        legend = losses.legend(lines, [""] * len(lines), frameon=False, loc="upper right")
        for text, line in zip(legend.get_texts(), lines, strict=True):
            _set_literal(text, labels[line])  # `legend` would drop a label that starts with an underscore
    if len(runs) == 1:
        _set_literal(losses.set_title("", loc="left", fontsize=10), runs[0].name)
    for strip, run in zip(strips, replicated, strict=True):
        _draw_members(strip, run)
        if len(runs) > 1:
            _set_literal(strip.set_title("", loc="left", fontsize=9, color=GREY), run.name)
    rates.set_ylabel("learning\nrate")
    rates.set_ylim(bottom=0)
    rates.yaxis.set_major_formatter("{x:g}")
    rates.set_xlabel("step")
    rates.xaxis.set_major_locator(MaxNLocator(integer=True))
    rates.set_xlim(0, 1.01 * max(max(run.lr) for run in runs))
    for axes in (losses, *strips, rates):
        axes.spines[["top", "right"]].set_visible(False)
        axes.grid(axis="x" if axes in strips else "both", color="#E6E6E6", linewidth=0.6)
        axes.set_axisbelow(True)
    return figure


def _set_literal(text: "Text", value: str) -> None:
    """Show a user's text as it is, not as mathematics or TeX. The middle of a long text is left out."""
    value = single_line(value)
    half = _MAX_NAME_CHARS // 2
    shown = value if len(value) <= _MAX_NAME_CHARS else f"{value[:half]}…{value[-half:]}"
    text.set(text=shown, parse_math=False, usetex=False)


def _limits(points: Sequence[float]) -> tuple[float, float]:
    """Return the loss axis limits, ignoring the highest 1% of losses so that early steps don't flatten the curve."""
    ordered = sorted(points)
    low = ordered[0]
    high = ordered[min(len(ordered) - 1, int(0.99 * len(ordered)))]
    margin = 0.05 * (high - low) or 0.1
    return low - margin, high + margin


def _draw_loss(axes: "Axes", run: PlotData, color: str, is_only_run: bool) -> "dict[Line2D, str]":
    """Draw a run's training and validation losses, and return the lines for the legend with their labels."""
    steps = list(run.loss)
    losses = list(run.loss.values())
    width = max(1, len(losses) // 50)
    for incident in run.incidents if is_only_run else ():
        axes.axvline(incident.step, color=RED, alpha=0.35, linewidth=0.9, linestyle=":")
    for step in run.branch_steps:
        axes.axvline(step, color=color, linewidth=0.9, linestyle="--")
        axes.text(step, 0.02, " branch", color=color, fontsize=8, transform=axes.get_xaxis_transform(), clip_on=True)
    if len(losses) <= _MAX_POINTS:
        axes.plot(steps, losses, color=color, alpha=0.25, linewidth=0.8)
    else:
        stride = -(-len(losses) // _MAX_POINTS)
        bins = [losses[i : i + stride] for i in range(0, len(losses), stride)]
        axes.fill_between(steps[::stride], [*map(min, bins)], [*map(max, bins)], color=color, alpha=0.25, linewidth=0.4)
    (line,) = axes.plot(steps, smooth(losses, width), color=color, linewidth=1.8)
    labels = {line: "training" if is_only_run else run.name}
    if run.validation:
        (line,) = axes.plot(
            list(run.validation),
            list(run.validation.values()),
            color="black" if is_only_run else color,
            marker="o",
            markersize=4,
            markerfacecolor="white",
            linewidth=1,
            linestyle="--",
        )
        labels[line] = "validation" if is_only_run else f"{run.name}, validation"
    return labels


def _draw_members(axes: "Axes", run: PlotData) -> None:
    """Draw one row per group, with bars for the steps that it contributed to and markers for its incidents."""
    if len(run.members) > MAX_GROUP_ROWS:
        count = dict.fromkeys(run.lr, 0)
        for steps in run.members.values():
            for step in count.keys() & steps:
                count[step] += 1
        axes.fill_between(list(count), list(count.values()), step="mid", color=GREY, alpha=0.5, linewidth=0)
        axes.set_ylabel("groups")
        return
    rows = {group: row for row, group in enumerate(run.members)}
    for group, steps in run.members.items():
        bars = [(first - 0.5, end - first) for first, end in to_spans(steps)]
        axes.broken_barh(bars, (rows[group] - 0.3, 0.6), color="#9DB8C9", linewidth=0)
    legend_entries = {MARKS[incident.kind] for incident in run.incidents}
    for marker, label in sorted(legend_entries, key=list(MARKS.values()).index):
        marked = [i for i in run.incidents if MARKS[i.kind] == (marker, label)]
        y_positions = [-0.8 if i.group is None else rows.get(i.group, -0.8) for i in marked]
        axes.plot([i.step for i in marked], y_positions, marker, color=RED, markersize=6, label=label, clip_on=False)
    axes.set_yticks(list(rows.values()), [f"g{group}" for group in rows])
    axes.set_ylim(len(rows) - 0.4, -1.2)
    axes.tick_params(axis="y", length=0)
    if legend_entries:
        axes.legend(frameon=False, loc="lower right", bbox_to_anchor=(1, 0.95), ncols=len(legend_entries), fontsize=8)


def _read_plot_data(run: str) -> PlotData:
    with open_run(run) as recorded:
        if recorded.unreadable:
            report_skipped(len(recorded.unreadable), recorded.unreadable[0])
        return plot_data(Path(run).absolute().name, recorded)


def plot_command(args: Sequence[str]) -> int:
    """Run `outlast plot RUN [RUN …] [--to FILE]` and return the exit code.

    Raises:
        UserError: There is nothing to plot, or the file can't be written.
    """
    parser = Parser(
        "outlast plot", description="Plot the loss, replica groups and incidents of runs.", allow_abbrev=False
    )
    parser.add_argument("runs", metavar="RUN", nargs="+", help="run directory")
    parser.add_argument("--to", metavar="FILE", help="PNG, SVG or PDF file (default: plot.png in the first RUN)")
    options = parser.parse_args(args)
    require_library("matplotlib", "`outlast plot`")
    plots = [_read_plot_data(run) for run in options.runs]
    for run, data in zip(options.runs, plots, strict=True):
        if not data.loss:
            raise DataError(f"{run}: no step has been committed yet, so there is nothing to plot")
    path = Path(options.to or Path(options.runs[0] if is_folder(options.runs[0]) else "") / "plot.png")
    if path.suffix.lower() not in (".png", ".svg", ".pdf"):
        raise UserError(f"--to {path}: expected a name that ends in .png, .svg or .pdf")
    try:
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "Glyph .* missing from")  # such characters are drawn as boxes
            draw(plots).savefig(path)
    except OSError as e:
        raise StorageError(f"{path} can't be written: {e.strerror}; choose another --to") from None
    print(single_line(str(path)))
    return 0
