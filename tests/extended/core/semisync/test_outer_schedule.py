"""DiLoCo's automatic outer setting, and a delayed synchronization without mixing, against plain PyTorch."""

import logging
from pathlib import Path
from typing import Any

import pytest
import torch
from in_process_groups import InProcessGroups
from scripted import QuadraticTrainer
from tiny_runs import tiny_config
from torch import Tensor

from outlast.core.semisync.outer_schedule import FORMER_DEFAULT, OuterSchedule, automatic_schedule
from outlast.core.semisync.outer_state import OuterState
from outlast.core.semisync.startup_lines import startup_lines

INNER_LR = 0.125


def start(run_dir: Path, steps: int, outer: dict[str, Any] | None = None, **settings: Any) -> InProcessGroups:
    """Start or resume groups that minimize a quadratic loss by SGD, on 8 samples per step."""
    config = tiny_config(
        run_dir,
        fault_tolerance={"enable": True, "semi_sync_method": "diloco", "sync_steps": 2, **settings},
        outer_optimizer=outer or {},
        optimizer={"lr": INNER_LR},
        lr_scheduler={"warmup_steps": 0, "decay_type": "constant"},
        training={"steps": steps, "max_norm": 0.0},
        checkpoint={"async_mode": "disabled", "allow_change": ("training.steps", "outer_optimizer.lr")},
    )
    return InProcessGroups(config, QuadraticTrainer)


def outer_state(groups: InProcessGroups, group: int = 0) -> OuterState:
    return groups.coordinators[group].sync.outer


def reference(steps: int, fragments: int, round_steps: int, delay: int, schedule: OuterSchedule) -> list[Tensor]:
    """Train one weight per fragment in two groups, as torchft's DiLoCo does with α = 0. Return the outer weights."""
    outer = [torch.zeros(()) for _ in range(fragments)]
    optimizers = [torch.optim.SGD([weight], lr=1.0, momentum=0.5, nesterov=True) for weight in outer]
    local, points = torch.zeros(2, fragments), ((torch.arange(steps * 8) * 37 % 64 - 32) / 8)
    rounds = points.view(-1, 2, round_steps, 4).mean(-1)
    for number in range(len(rounds) + fragments - 1):  # the closing rounds send the other fragments
        fragment = number % fragments
        weight, optimizer = outer[fragment], optimizers[fragment]
        weight.grad = weight - local[:, fragment].mean()
        for step in range(round_steps if number < len(rounds) else 0):
            local -= INNER_LR * (local - rounds[number, :, step, None])
            if step + 1 == round_steps - delay:
                weight.grad = weight - local[:, fragment].mean()
        lr, momentum = schedule.at(number // fragments)
        optimizer.param_groups[0].update(lr=lr, momentum=momentum or 1e-30)  # with 0, torch keeps no buffer
        optimizer.step()
        local[:, fragment] = weight
    return outer


def assert_matches(groups: InProcessGroups, expected: list[Tensor]) -> None:
    for group in range(2):
        state = outer_state(groups, group)
        for names, value in zip(state.fragments, expected, strict=True):
            for name in names:
                torch.testing.assert_close(state.weights[name], value.expand_as(state.weights[name]))


def lines_of(outer: OuterState) -> list[str]:
    return [*startup_lines(outer, outer._settings)]


def warnings(groups: InProcessGroups) -> list[str]:
    return [line for line in lines_of(outer_state(groups)) if line.startswith("warning:")]


@pytest.mark.parametrize("fragments", [1, 2])
def test_an_unset_rate_follows_the_automatic_setting(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, fragments: int
) -> None:
    """Rounds are counted per fragment."""
    with caplog.at_level(logging.INFO, "outlast"):
        groups = start(tmp_path, 20, num_fragments=fragments)
    groups.train()
    schedule = automatic_schedule(10, 2)
    assert schedule.momentum and schedule.warmup_rounds and not warnings(groups)
    assert f"outer optimizer: {schedule} (automatic for 10 rounds and 2 groups)" in caplog.text
    assert_matches(groups, reference(20, fragments, 2 // fragments, 0, schedule))


def test_the_choice_is_kept_with_more_steps_and_groups(tmp_path: Path) -> None:
    start(tmp_path, 12).train()
    resumed = outer_state(start(tmp_path, 2000, group_size=4))
    assert resumed.schedule == automatic_schedule(6, 2) != automatic_schedule(1000, 4)
    assert "stored with the run" in lines_of(resumed)[1]
    assert outer_state(start(tmp_path, 2000, {"lr": 0.3})).schedule is None


def test_a_joining_group_gets_the_choice_of_its_donor(tmp_path: Path) -> None:
    groups = start(tmp_path, 20)
    outer_state(groups, 1).schedule = automatic_schedule(1000, 4)
    groups.round([1])
    groups.heal(1, 0)
    groups.train()
    assert outer_state(groups, 1).schedule == automatic_schedule(10, 2)
    assert groups.trainers[0]._outlast_engine.digest() == groups.trainers[1]._outlast_engine.digest()


def test_a_checkpoint_without_a_stored_choice_continues_with_the_former_default(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as released:
        released.setattr(OuterState, "metadata", lambda _: {})
        released.setattr(OuterSchedule, "at", lambda *_: (0.7, 0.9))
        start(tmp_path / "unset", 4).train()
    start(tmp_path / "explicit", 4, {"lr": 0.7}).train()
    for steps in (8, 20):
        unset, explicit = start(tmp_path / "unset", steps), start(tmp_path / "explicit", steps, {"lr": 0.7})
        unset.train()
        explicit.train()
        assert outer_state(unset).hash() == outer_state(explicit).hash()
    assert outer_state(unset).schedule == FORMER_DEFAULT
    assert "start a new run" in warnings(unset)[0]


def test_explicit_values_are_used_with_a_warning_if_they_are_poor(tmp_path: Path) -> None:
    groups = start(tmp_path / "short", 20, {"lr": 0.7})
    groups.train()
    assert_matches(groups, reference(20, 1, 2, 0, OuterSchedule(0.7, 0.9)))
    assert "set outer_optimizer.lr=None" in warnings(groups)[0]
    assert not warnings(start(tmp_path / "long", 2000, {"lr": 0.7}))
    assert not warnings(start(tmp_path / "mild", 20, {"lr": 1.0, "momentum": 0.3}))


@pytest.mark.parametrize(("fragments", "delay"), [(1, 1), (2, 1), (2, 2)])
def test_a_delay_without_mixing_discards_the_delayed_steps(tmp_path: Path, fragments: int, delay: int) -> None:
    settings = {"num_fragments": fragments, "sync_steps": 3 * fragments, "fragment_sync_delay": delay}
    groups = start(tmp_path, 15, {"lr": 0.5, "momentum": 0.5}, fragment_update_alpha=0.0, **settings)
    groups.train()
    assert_matches(groups, reference(15, fragments, 3, delay, OuterSchedule(0.5, 0.5)))
    assert not warnings(groups)
