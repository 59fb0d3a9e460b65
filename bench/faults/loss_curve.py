"""Fine-tune a pretrained model with and without kills, compare the results bitwise, and plot both losses.

    python -m bench loss_curve --plot docs/images/kills.png    # the README's picture, in a few minutes

Launches examples/finetune/answers.py, a transformers script that doesn't import outlast, with `--data-parallel 1`. One
run has a single group and no faults. The other has two groups, which get SIGKILL in turn. The runs stay in --folder, so
the same command draws the picture again without training. Prints one JSON line:

    killed_at      the steps during which a group was killed
    same_losses    whether the runs have exactly the same loss at every step
    same_weights   whether the adapters that the script saved are bitwise identical
    sha256         the hash of each run's adapter file

If the runs differ, nothing is drawn, and the exit code is 1.
"""

import argparse
import hashlib
import json
import subprocess
import sys
from pathlib import Path

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from bench import ROOT
from outlast.audit.event_source import open_run
from outlast.core.events import to_spans
from outlast.tools.plot import PlotData, plot_data

SCRIPT = ROOT / "examples/finetune/answers.py"
ADAPTER = "runs/finetune/adapter/adapter_model.safetensors"
"""The file that the script saves, relative to its working directory."""
MODEL = "distilbert/distilgpt2"
STEPS = 100
KILLS = "kill g1 at step 18; kill g0 at step 39; kill g1 at step 60; kill g0 at step 81"
RUNS = {"undisturbed": ["--groups=1"], "killed": ["--groups=2", f"--chaos={KILLS}"]}
TIMEOUT_S = 3600
BLUE, YELLOW, RED, GRAY = "#0B5394", "#FBD58A", "#C1272D", "#555555"


def train(directory: Path, flags: list[str]) -> PlotData:
    """Launch the script in a directory, unless it has already finished there, and return what the run recorded."""
    if not (directory / ADAPTER).exists():
        directory.mkdir(parents=True, exist_ok=True)
        command = [sys.executable, "-m", "outlast.cli", "launch", str(SCRIPT), "--data-parallel=1", *flags]
        command += ["--run-dir=run", "--training.threads=1", "--page=off", "--", MODEL, str(STEPS)]
        subprocess.run(command, cwd=directory, stdout=sys.stderr, check=True, timeout=TIMEOUT_S)
    with open_run(str(directory / "run")) as recorded:
        return plot_data(directory.name, recorded)


def kills(run: PlotData) -> dict[int, int | None]:
    """Return the killed group for each step during which a kill was recorded."""
    return {incident.step: incident.group for incident in run.incidents if incident.kind == "kill"}


def draw_losses(axes: Axes, undisturbed: PlotData, killed: PlotData) -> None:
    """Draw the killed run's loss as a thin line on top of the undisturbed run's wide one, and mark the kills."""
    for run, label, color, width in (
        (undisturbed, "one replica, undisturbed", YELLOW, 6.5),
        (killed, f"two replicas, killed {len(kills(killed))} times", BLUE, 1.4),
    ):
        axes.plot(run.loss.keys(), run.loss.values(), label=label, color=color, linewidth=width, solid_capstyle="round")
    for step in kills(killed):
        arrow = {"arrowstyle": "-|>", "color": RED, "shrinkB": 5}
        position = {"xy": (step, killed.loss[step]), "xytext": (0, 56), "textcoords": "offset points"}
        axes.annotate("kill -9", **position, arrowprops=arrow, color=RED, ha="center", weight="bold")
    axes.set_ylabel("training loss")
    axes.legend(edgecolor="white", framealpha=1, loc="upper right", fontsize=11)
    axes.spines[["top", "right", "bottom"]].set_visible(False)
    axes.tick_params(axis="x", length=0)
    axes.grid(axis="y", color="#EEEEEE")


def draw_groups(axes: Axes, run: PlotData) -> None:
    """Draw a bar for the steps that each group worked on, and a cross where the group was killed."""
    for group, steps in run.members.items():
        bars = [(first - 0.5, end - first) for first, end in to_spans(steps)]
        axes.broken_barh(bars, (group - 0.25, 0.5), color=BLUE, alpha=0.45, linewidth=0)
    axes.plot(kills(run).keys(), kills(run).values(), "X", color=RED, markersize=10, markeredgecolor="white")
    axes.set_yticks(list(run.members), [f"replica {group}" for group in run.members])
    axes.set(xlabel="step", xlim=(0, STEPS + 1), ylim=(len(run.members) - 0.3, -0.6))
    axes.spines[["top", "right", "left"]].set_visible(False)
    axes.tick_params(axis="y", length=0)


def draw(undisturbed: PlotData, killed: PlotData) -> Figure:
    """Draw two runs that have the same losses and weights."""
    figure = Figure(figsize=(9, 4.2), dpi=180, layout="constrained")
    loss_axes, group_axes = figure.subplots(2, sharex=True, height_ratios=(6, 1))
    title = "The same loss at every step, and bitwise identical weights"
    subtitle = f"{Path(MODEL).name} with LoRA, from an unmodified transformers script; both runs use outlast"
    loss_axes.set_title(title, loc="left", fontsize=14, weight="bold", pad=26)
    loss_axes.text(0, 1.045, subtitle, transform=loss_axes.transAxes, color=GRAY, fontsize=11)
    draw_losses(loss_axes, undisturbed, killed)
    draw_groups(group_axes, killed)
    return figure


def main() -> None:
    """Train both runs, compare them, and draw them."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--folder", type=Path, default=Path("runs/loss_curve"), help="default: %(default)s")
    parser.add_argument("--plot", type=Path, help="the picture's file (default: kills.png in the folder)")
    args = parser.parse_args()
    undisturbed, killed = (train(args.folder / name, flags) for name, flags in RUNS.items())
    hashes = {name: hashlib.sha256((args.folder / name / ADAPTER).read_bytes()).hexdigest() for name in RUNS}
    checks = {
        "same_losses": len(killed.loss) == STEPS and killed.loss == undisturbed.loss,
        "same_weights": hashes["killed"] == hashes["undisturbed"],
    }
    print(json.dumps({"bench": "loss_curve", "killed_at": list(kills(killed)), **checks, "sha256": hashes}))
    if not all(checks.values()):
        sys.exit(f"loss_curve: the runs in {args.folder} differ: expected equal results; `outlast audit` compares them")
    draw(undisturbed, killed).savefig(args.plot or args.folder / "kills.png", bbox_inches="tight", pad_inches=0.2)


if __name__ == "__main__":
    main()
