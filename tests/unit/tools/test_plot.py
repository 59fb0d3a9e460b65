"""Tests of `outlast plot` on synthetic runs."""

import json
import math
from dataclasses import replace
from pathlib import Path

import pytest
from fake_run import Event, FakeRun, killed_run, pick, plain_run, with_trainer

from outlast import cli
from outlast.audit.run_model import read_run
from outlast.tools.plot import MAX_GROUP_ROWS, draw, plot_data, smooth


def write_events(run_dir: Path, events: list[Event]) -> str:
    """Create a run directory with the given events."""
    (run_dir / "events").mkdir(parents=True)
    (run_dir / "events" / "all.jsonl").write_text("".join(json.dumps(e) + "\n" for e in events))
    return str(run_dir)


def test_plot_data_has_the_losses_members_and_incidents():
    events = killed_run()
    validation = pick(events, "commit", step=4) | {"kind": "validation", "loss": 1.5, "samples": 3}
    bad = pick(events, "commit", step=6)
    for e in events:
        if e["kind"] == "commit" and e["step"] == 6:
            e["loss"] = float("nan")
    s = plot_data("killed", read_run([*events, validation]))
    assert bad["step"] == 6 and s.loss == {step: 5.0 / step for step in (1, 2, 3, 4, 5, 7, 8)}
    assert s.lr == {step: 1e-3 / step for step in range(1, 9)}
    assert s.validation == {4: 1.5}
    assert s.members == {0: [*range(1, 9)], 1: [*range(1, 9)], 2: [1, 2, 3, 5, 6, 7, 8]}
    assert [(i.kind, i.group, i.step) for i in s.incidents] == [("kill", 2, 4)]


def test_smoothing_is_a_centered_moving_average():
    assert smooth([1.0, 2.0, 6.0, 3.0], 3) == pytest.approx([1.5, 3.0, 11 / 3, 4.5])
    assert smooth([1.0, 5.0], 1) == [1.0, 5.0]


def test_the_figure_has_a_row_per_group_up_to_a_limit():
    many = FakeRun(units=MAX_GROUP_ROWS + 4)
    many.start(*range(MAX_GROUP_ROWS + 1))
    axes = draw([plot_data("few", read_run(killed_run())), plot_data("many", read_run(many.run(to=8).end()))]).axes
    assert [label.get_text() for label in axes[1].get_yticklabels()] == ["g0", "g1", "g2"]
    assert axes[2].get_ylabel() == "groups"
    assert len(draw([plot_data("plain", read_run(plain_run()))]).axes) == 2, "one process has no members to show"


@pytest.mark.parametrize(
    ("trainers", "label"),
    [
        (["Trainer"], "loss (nats per token)"),
        (["DistillationTrainer"], "loss"),
        (["a script"], "loss"),
        (["Trainer", "a script"], "loss"),
    ],
)
def test_the_loss_has_a_unit_only_for_the_built_in_trainer(trainers: list[str], label: str):
    runs = [plot_data(trainer, read_run(with_trainer(plain_run(), trainer))) for trainer in trainers]
    assert draw(runs).axes[0].get_ylabel() == label


def test_a_custom_trainer_that_is_also_named_trainer_has_no_loss_unit():
    events = with_trainer(plain_run(), "Trainer")
    pick(events, "start")["trajectory"]["job.trainer"] = "my_project:Trainer"
    assert plot_data("custom", read_run(events)).loss_unit == ""


def test_names_are_drawn_literally(tmp_path: Path):
    import matplotlib

    data = plot_data("", read_run(killed_run()))
    names = {r"$\frac{$": r"$\frac{$", "_hidden": "_hidden", "clear\x1b[2J": r"clear\x1b[2J"}
    with matplotlib.rc_context({"svg.fonttype": "none"}):
        draw([replace(data, name=name) for name in names]).savefig(tmp_path / "names.svg")
    svg = (tmp_path / "names.svg").read_text()
    assert [svg.count(f">{shown}</text>") for shown in names.values()] == [2, 2, 2], "in the legend and as a title"


def test_a_long_run_is_drawn_as_a_band_that_includes_its_spikes():
    loss = dict.fromkeys(range(1, 2001), 2.0) | {1234: 9.0}
    (band,) = draw([replace(plot_data("long", read_run(plain_run())), loss=loss)]).axes[0].collections
    assert band.get_paths()[0].get_extents().ymax == 9.0


def test_damaged_events_are_skipped_and_reported(tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    events = plain_run()
    pick(events, "commit", step=2)["step"] = 2**62
    pick(events, "commit", step=3)["loss"] = "high"
    pick(events, "commit", step=4).update(loss=1e308, lr=math.inf)
    events.append(pick(events, "commit", step=5) | {"kind": "validation", "loss": math.nan})
    assert cli.main(["plot", write_events(tmp_path / "run", events), "--to", str(tmp_path / "plot.svg")]) == 0
    invalid, late = capsys.readouterr().err.splitlines()
    assert "skipped 1 damaged event" in invalid and "loss = 'high'" in invalid and "has only 8 steps" in late
