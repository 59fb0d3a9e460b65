"""Measure the loss against the bytes sent, for data parallelism and every semi-synchronous method and codec.

    python -m bench loss_per_byte --results bytes.jsonl --plot docs/images/loss-bytes.png    # rerun it to resume
    python -m bench loss_per_byte --results bytes.jsonl --only "2 groups, SparseLoCo" --seeds 0

The runs are those of `convergence.py`, with its small model trained from scratch for 50 rounds of 30 inner steps.
Bytes are what one group sends over direct connections, per parameter and 30 steps, without protocol overhead. For
data parallelism they are computed, as a ring all-reduce of float32. Prints a table and one JSON line.
"""

import argparse
import json
import statistics
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from matplotlib.figure import Figure
from matplotlib.lines import Line2D

from bench.semisync.convergence import SMALL, Arm, arm_settings, cached_result, compare
from outlast.tools.plot import COLORS, GREY

STEPS, H = 1500, 30
MODEL = SMALL | {"training.seq_len": 32, "optimizer.lr": 2.5e-3, "validation.samples": 1024}
DATA_PARALLEL = "data parallel"
STYLES = {
    DATA_PARALLEL: (GREY, "*"),
    "LocalSGD": (COLORS[2], "o"),
    "DiLoCo": (COLORS[0], "o"),
    "DiLoCo bf16": (COLORS[0], "s"),
    "DiLoCo int8": (COLORS[0], "D"),
    "DiLoCo int4": (COLORS[0], "^"),
    "DiLoCo e3m0": (COLORS[0], "v"),
    "Streaming DiLoCo int4": (COLORS[3], "x"),
    "DiLoCo int4, H = 500": (COLORS[5], "^"),
    "SparseLoCo": (COLORS[1], "o"),
    "SparseLoCo, streaming": (COLORS[1], "x"),
}
"""The color and marker of each arm in the plot."""


def all_arms() -> dict[str, Arm]:
    """Return the arms by name. Each is compared with DiLoCo in fp32, and DiLoCo with data parallelism."""
    sparse, int4 = {"semi_sync_method": "sparseloco"}, {"codec": "int4"}
    streaming = {"num_fragments": 2, "fragment_sync_delay": 2, "fragment_update_alpha": 0.5}
    arms = {DATA_PARALLEL: Arm(STEPS)}

    def add(groups: int, name: str, options: Mapping[str, Any], h: int = H, kill: bool = False) -> None:
        settings = {f"fault_tolerance.{key}": value for key, value in options.items()}
        against = f"{groups} groups, DiLoCo" if options else DATA_PARALLEL
        arms[f"{groups} groups, {name}"] = Arm(STEPS, groups, h, settings, against, kill=kill)

    for groups in (2, 8):
        add(groups, "DiLoCo", {})
        add(groups, "SparseLoCo", sparse)
    add(2, "DiLoCo int4, H = 500", int4, h=500)  # about as many bytes as SparseLoCo
    add(2, "SparseLoCo, one kill", sparse, kill=True)
    add(2, "SparseLoCo, streaming", sparse | streaming)
    add(2, "LocalSGD", {"semi_sync_method": "local_sgd"})
    add(2, "Streaming DiLoCo int4", int4 | streaming)
    for codec in ("int4", "e3m0", "int8", "bf16"):
        add(2, f"DiLoCo {codec}", {"codec": codec})
    return arms


def draw(table: Mapping[str, Mapping[str, Any]], path: Path) -> None:
    """Plot each arm's mean loss against its bytes, with one panel per number of groups."""
    figure, lines = Figure(figsize=(10, 4.2), layout="constrained"), dict[str, Line2D]()
    for axes, groups in zip(figure.subplots(1, 2, sharex=True, sharey=True), (2, 8), strict=True):
        rows = {name: table.get(f"{groups} groups, {name}") for name in STYLES}
        rows[DATA_PARALLEL] = {**table[DATA_PARALLEL], "bytes": H * 4 * 2 * (groups - 1) / groups}
        for name, row in rows.items():
            if row:
                color, marker = STYLES[name]
                style: Any = {"color": color, "marker": marker, "markersize": 8, "fillstyle": "none", "linestyle": ""}
                (lines[name],) = axes.plot(row["bytes"], statistics.fmean(row["losses"]), **style, markeredgewidth=1.5)
        axes.set(xscale="log", title=f"{groups} groups", xlabel=f"bytes sent per parameter and {H} steps")
        axes.xaxis.set_major_formatter("{x:g}")
        axes.grid(alpha=0.25)
        axes.spines[["top", "right"]].set_visible(False)
    figure.axes[0].set_ylabel("final validation loss (nats per byte)")
    figure.legend(list(lines.values()), list(lines), loc="outside right center", frameon=False)
    figure.savefig(path, dpi=110)


def main() -> None:
    """Train the runs that aren't cached, and print the results."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--results", type=Path, default=Path("bytes.jsonl"), help="results file to resume from")
    parser.add_argument("--only", nargs="+", metavar="ARM", choices=(arms := all_arms()), help="the arms to run")
    parser.add_argument("--seeds", nargs="+", type=int, default=[0])
    parser.add_argument("--plot", type=Path, help="write an image of the results")
    options = parser.parse_args()
    torch.set_num_threads(1)

    def measure(arm: Arm, key: str) -> list[float]:
        return [cached_result(options.results, arm, arm_settings(arm, MODEL, seed))[key] for seed in options.seeds]

    table: dict[str, dict[str, Any]] = {}
    print("| | bytes | loss | change |\n|---|---|---|---|")
    for name in dict.fromkeys([DATA_PARALLEL, *(options.only or arms)]):
        arm = arms[name]
        row = table[name] = {"losses": measure(arm, "loss"), "bytes": measure(arm, "sent")[0] * H / STEPS}
        row |= compare(arm, row["losses"], measure(arms[arm.against], "loss")) if arm.against else {}
        change = f"{row['ratio'] - 1:+.1%} on {arm.against}" if arm.against else ""
        print(f"| {name} | {row['bytes']:.3g} | {statistics.fmean(row['losses']):.3f} | {change} |", flush=True)
    print(json.dumps({"seeds": options.seeds, "arms": table}))
    if options.plot:
        draw(table, options.plot)


if __name__ == "__main__":
    main()
