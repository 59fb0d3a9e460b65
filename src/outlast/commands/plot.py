"""The command `outlast plot`, which draws a run's loss, groups and incidents from its events. Does not import torch."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from outlast.audit.incident_causes import find_disruptions
from outlast.audit.incidents import Incident, find_incidents
from outlast.audit.records import Validation
from outlast.audit.report import load_run_events
from outlast.audit.run_model import RecordedRun, read_run
from outlast.audit.semisync_history import round_history
from outlast.audit.trainer_kind import loss_unit, trainer_kind
from outlast.config import is_folder
from outlast.errors import DataError, StorageError, UserError
from outlast.utils.cli_args import Parser

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

COLORS = ("#0072B2", "#D55E00", "#009E73", "#CC79A7", "#E69F00", "#56B4E9")
"""The Okabe-Ito palette, which is colorblind-safe."""
GREY, RED = "#8A8A8A", "#C1272D"
MARKS = {
    "kill": ("x", "killed"),
    "crash": ("x", "killed"),
    "stop": ("s", "paused"),
    "join": ("^", "joined"),
    "leave": ("v", "left"),
    "lighthouse": ("D", "lighthouse lost"),
    "failed attempt": ("|", "step retried"),
}
"""The marker and legend label for each kind of incident."""
MAX_GROUP_ROWS = 16
"""The maximum number of groups that get a row each in the timeline. With more, only the group count is drawn."""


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
    """

    name: str
    loss: dict[int, float]
    lr: dict[int, float]
    validation: dict[int, float]
    members: dict[int, list[int]]
    incidents: tuple[Incident, ...]
    loss_unit: str = ""


def plot_data(name: str, run: RecordedRun) -> PlotData:
    """Extract the data to plot from a run's records."""
    history = round_history(run)
    commits = history.final_rounds if history else tuple(run.final_commits.values())
    members: dict[int, list[int]] = {incarnation.group: [] for incarnation in run.incarnations}
    last = 0
    for commit in commits:
        for group in {
            run.by_name[incarnation].group
            for incarnation, units in commit.holders.items()
            if units and incarnation in run.by_name
        }:
            members[group] += range(last + 1, commit.step + 1)  # a round covers several steps
        last = commit.step
    validations = sorted(
        (v for incarnation in run.incarnations for v in incarnation.all(Validation)), key=lambda v: v.t
    )
    start = run.reference
    return PlotData(
        name,
        loss={c.step: c.loss for c in commits if c.loss is not None and math.isfinite(c.loss)},
        lr={c.step: math.nan if c.lr is None else c.lr for c in commits},
        validation={v.step: v.loss for v in validations if v.loss is not None},
        members=dict(sorted(members.items())),
        incidents=find_incidents(run, find_disruptions(run), history),
        loss_unit=loss_unit(trainer_kind(start.trainer, start.trajectory)) if start else "",
    )


def smooth(values: Sequence[float], width: int) -> list[float]:
    """Return the centered moving average over `width` values. The window shrinks at the ends."""
    sums = [0.0]
    for value in values:
        sums.append(sums[-1] + value)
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
    for run, color in zip(runs, _colors(len(runs)), strict=True):
        _draw_loss(losses, run, color, is_only_run=len(runs) == 1)
        rates.plot(list(run.lr), list(run.lr.values()), color=color, linewidth=1.4)
    points = [y for run in runs for y in (*run.loss.values(), *run.validation.values())]
    losses.set_ylim(*_limits(points))
    unit = runs[0].loss_unit if len({run.loss_unit for run in runs}) == 1 else ""
    losses.set_ylabel(f"loss ({unit})" if unit else "loss")
    if len(runs) > 1 or runs[0].validation:
        losses.legend(frameon=False, loc="upper right")
    if len(runs) == 1:
        losses.set_title(runs[0].name, loc="left", fontsize=10)
    for strip, run in zip(strips, replicated, strict=True):
        _draw_members(strip, run)
        if len(runs) > 1:
            strip.set_title(run.name, loc="left", fontsize=9, color=GREY)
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


def _colors(count: int) -> list[str]:
    return [COLORS[i % len(COLORS)] for i in range(count)]


def _limits(points: Sequence[float]) -> tuple[float, float]:
    """Return the loss axis limits, ignoring the highest 1% of losses so that early steps don't flatten the curve."""
    ordered = sorted(points)
    low, high = ordered[0], ordered[min(len(ordered) - 1, int(0.99 * len(ordered)))]
    margin = 0.05 * (high - low) or 0.1
    return low - margin, high + margin


def _draw_loss(axes: "Axes", run: PlotData, color: str, is_only_run: bool) -> None:
    steps, losses = list(run.loss), list(run.loss.values())
    width = max(1, len(losses) // 50)
    for incident in run.incidents if is_only_run else ():
        axes.axvline(incident.step, color=RED, alpha=0.35, linewidth=0.9, linestyle=":")
    axes.plot(steps, losses, color=color, alpha=0.25, linewidth=0.8)
    axes.plot(steps, smooth(losses, width), color=color, linewidth=1.8, label="training" if is_only_run else run.name)
    if run.validation:
        axes.plot(
            list(run.validation),
            list(run.validation.values()),
            color="black" if is_only_run else color,
            marker="o",
            markersize=4,
            markerfacecolor="white",
            linewidth=1,
            linestyle="--",
            label="validation" if is_only_run else f"{run.name}, validation",
        )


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
        axes.broken_barh(_bars(steps), (rows[group] - 0.3, 0.6), color="#9DB8C9", linewidth=0)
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


def _bars(steps: Sequence[int]) -> list[tuple[float, float]]:
    """Merge consecutive steps into bars of (start, length)."""
    out: list[tuple[float, float]] = []
    for step in steps:
        if out and out[-1][0] + out[-1][1] == step - 0.5:
            out[-1] = (out[-1][0], out[-1][1] + 1)
        else:
            out.append((step - 0.5, 1))
    return out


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
    plots = [plot_data(Path(run).absolute().name, read_run(load_run_events(run))) for run in options.runs]
    for run, data in zip(options.runs, plots, strict=True):
        if not data.loss:
            raise DataError(f"{run}: no step has been committed yet, so there is nothing to plot")
    path = Path(options.to or Path(options.runs[0] if is_folder(options.runs[0]) else "") / "plot.png")
    if path.suffix.lower() not in (".png", ".svg", ".pdf"):
        raise UserError(f"--to {path}: expected a name that ends in .png, .svg or .pdf")
    try:
        draw(plots).savefig(path)
    except OSError as e:
        raise StorageError(f"{path} can't be written: {e.strerror}; choose another --to") from None
    print(path)
    return 0
