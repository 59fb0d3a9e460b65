"""Run identity: the same script resumes, another experiment is rejected, and runs with older numerics continue."""

import dataclasses
import json
import os
import shutil
import time
import uuid
from argparse import Namespace
from collections import UserDict
from collections.abc import Callable
from contextvars import copy_context
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from cases import in_release
from torch import nn
from torch.optim import lr_scheduler

import outlast
from outlast.audit import audit, compare
from outlast.config import FaultToleranceSettings, Settings
from outlast.config.settings import TrainingSettings
from outlast.core.events import read_events
from outlast.core.migrations.upgrade_notice import upgrade_notice
from outlast.core.run_dir import checkpoint_files
from outlast.core.run_dir.run_identity import FROZEN, INITIAL_STATE, differences
from outlast.frameworks.resume_check import Experiment
from outlast.programs.api.run import RUN_CLASS
from outlast.programs.api.training_run import Run
from outlast.programs.state.fingerprint.custom_loop import experiment_fingerprint
from outlast.programs.state.fingerprint.entries import FingerprintEntries, omitted_settings
from outlast.programs.state.front_end import INTEGRATION

RELEASED: dict[str, Any] = {
    "steps": 6,
    "units": 2,
    "seed": 0,
    "accumulation": "exact",
    "SGD.param_groups.0.lr": "0.01",
    "SGD.param_groups.0.momentum": "0.9",
    "SGD.param_groups.0.dampening": "0",
    "SGD.param_groups.0.weight_decay": "0",
    **{f"SGD.param_groups.0.params.{i}": str(i) for i in range(3)},
    FROZEN: "272b2a78179a5927696dc95dedf260e0",
    "outlast": "0.1.0",
    INITIAL_STATE: "ccc026a610fbf583f5dddbce1c890e86",
}
"""The fingerprint that commit 7bea017 stored for `build()`, without the host's entries."""
RELEASED_INTEGRATION = RELEASED | {
    "Given.the model, hashed": "4447225217645557",
    "Given.the first batch, hashed": "8122519056020759",
    FROZEN: "3b54eda8ecca868e0451d720855ebbd5",
    INITIAL_STATE: "f6f5670027836503f902570c163f876f",
}
"""The same for `build(batch=4)`, with the model wrapped as its integrations did."""


def build(
    p: float = 0.1,
    activation: type[nn.Module] = nn.ReLU,
    divisor: int = 16,
    optimizer: Callable[..., torch.optim.Optimizer] = torch.optim.SGD,
    schedule: Callable[[torch.optim.Optimizer], Any] | None = None,
    batch: int = 0,
    **options: Any,
) -> list[Any]:
    model = nn.Sequential(nn.Linear(4, 4), nn.Dropout(p), activation(), nn.Linear(4, 1))
    with torch.no_grad():
        for param in model.parameters():
            param.copy_(torch.arange(param.numel()).view_as(param) / divisor)
    model[0].bias.requires_grad_(False)
    options = {"lr": 0.01, "momentum": 0.9} | options
    objects = [model, optimizer([param for param in model.parameters() if param.requires_grad], **options)]
    objects += [schedule(objects[1])] if schedule else []
    return objects + (
        [FingerprintEntries({"the model": model, "the first batch": {"x": torch.arange(batch)}})] if batch else []
    )


def run_class(objects: list[Any]) -> type[Run]:
    return _Integration if any(isinstance(o, FingerprintEntries) for o in objects) else Run


class _Integration(Run):
    front_end = INTEGRATION


def fingerprint(objects: list[Any], **fault_tolerance: Any) -> dict[str, Any]:
    config = Settings(training=TrainingSettings(steps=6), fault_tolerance=FaultToleranceSettings(**fault_tolerance))
    return experiment_fingerprint(config, 2, 0, objects[0], objects[1:])


def train(run_dir: Path, objects: list[Any], **options: Any) -> None:
    model, optimizer = objects[:2]
    defaults = {"steps": 6, "microbatches": 2, "seed": 0, "checkpoint_every": 3}
    options = defaults | {"check_data": run_class(objects) is Run} | options
    context = copy_context()
    context.run(RUN_CLASS.set, run_class(objects))
    with context.run(lambda: outlast.run(str(run_dir), *objects, **options)) as run:
        for step in run:
            for unit in step:
                unit.backward(model(torch.randn(4, 4)).square().mean(), 4)
            optimizer.step()
            optimizer.zero_grad()


def train_as_released(run_dir: Path, stored: dict[str, Any], objects: list[Any], **options: Any) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("outlast.programs.state.fingerprint.custom_loop.experiment_fingerprint", lambda *_: dict(stored))
        train(run_dir, objects, **options)


@pytest.mark.parametrize(
    ("change", "key"),
    [
        ({"nesterov": True}, "SGD.param_groups.0.nesterov"),
        ({"p": 0.2}, "Dropout.p"),
        ({"activation": nn.Tanh}, "layers"),
        ({"optimizer": torch.optim.RMSprop}, "optimizers"),
        ({"schedule": lambda optimizer: lr_scheduler.LambdaLR(optimizer, lambda _: 1.0)}, "schedulers"),
        ({"batch": 5}, "the first batch"),
    ],
)
def test_every_kind_of_hyperparameter_counts(change: dict[str, Any], key: str) -> None:
    current, changed = fingerprint(build()), fingerprint(build(**change))
    assert key in differences(current, changed) and key in differences(changed, current)


def test_string_options_every_optimizer_and_standalone_parameters_count() -> None:
    def with_more(mode: Any = "min", lr: float = 0.01, temperature: float = 1.0) -> dict[str, Any]:
        objects = build(lr=lr, schedule=lambda optimizer: lr_scheduler.ReduceLROnPlateau(optimizer, mode))
        return fingerprint([*objects, torch.optim.SGD([nn.Parameter(torch.tensor(temperature))])])

    assert "ReduceLROnPlateau.mode" in differences(with_more(), with_more(mode="max"))
    assert "SGD#1.param_groups.0.lr" in differences(with_more(), with_more(lr=0.5))
    assert [*differences(with_more(), with_more(temperature=2.0))] == ["parameter groups"]


def test_semi_sync_settings_count_also_against_a_released_run() -> None:
    diloco = fingerprint(build(), semi_sync_method="diloco")
    longer = fingerprint(build(), semi_sync_method="diloco", sync_steps=7)
    assert differences(diloco, longer) == {"fault_tolerance.sync_steps": [30, 7]}
    released = {key: value for key, value in RELEASED.items() if key != INITIAL_STATE}
    assert not differences(released, diloco)
    assert "fault_tolerance.semi_sync_method" in differences(released, fingerprint(build()))
    assert "fault_tolerance.semi_sync_method" in differences(RELEASED, diloco)


def test_values_that_vary_between_launches_are_omitted() -> None:
    def launch(number: int) -> dict[str, Any]:
        values = {
            "began": time.time() + number,
            "start_time": time.perf_counter(),
            "pid": os.getpid() + number,
            "output": f"/tmp/tmp{number}/out",
            "folder": Path(f"out{number}"),
            "tag": f"run-2026-01-0{number}",
            "token": f"{number}{uuid.uuid4()}",
            "device": f"cuda:{number}",
            "logger": object(),
            "names": set("abc") if number == 1 else set("cba"),
            "penalty": 1e-4 / 3,
        }
        objects = build(foreach=number == 1)
        vars(objects[0]).update(values)
        return fingerprint([*objects, FingerprintEntries({}, {"hparams": Namespace(**values)})])

    first = launch(1)
    assert first == launch(2) and first["hparams.penalty"] == first["Sequential.penalty"] == repr(1e-4 / 3)
    assert json.loads(json.dumps(first)) == first


def test_omitted_settings_are_listed() -> None:
    objects, hparams = build(), {"penalty": 3.0, "run_id": "x", "out": Path("out"), "log_dir": None}
    vars(objects[0]).update(began=time.time())
    objects = [*objects, FingerprintEntries({}, {"hparams": hparams})]
    assert omitted_settings(objects) == ["Sequential.began", "hparams.out", "hparams.run_id"]


def test_an_adapters_version_and_base_name_are_not_listed_as_omitted() -> None:
    from peft import LoraConfig

    config = LoraConfig(base_model_name_or_path="Qwen/Qwen2.5-7B")
    assert omitted_settings([nn.Linear(1, 1), FingerprintEntries({}, {"peft_config": config})]) == []


@dataclasses.dataclass(slots=True)
class Record:
    value: Any


class Graph:
    def __init__(self, value: Any) -> None:
        self._store, self.parent = {"x": value}, self


@pytest.mark.parametrize(
    "wrap",
    [
        lambda n: np.full(3, n),
        lambda n: np.array([str(n), None], dtype=object),
        lambda n: Record(torch.tensor(n)),
        lambda n: UserDict(ids=torch.tensor([n])),
        lambda n: Graph(torch.tensor(n)),
        lambda n: [{f"text {n} a/b"}, None],
        lambda n: torch.eye(3).mul(n).to_sparse(),
        lambda n: torch.zeros(6).view(n, -1),
    ],
)
def test_a_batch_of_any_structure_is_hashed_by_its_contents(wrap: Callable[[int], Any]) -> None:
    first, again, other = (FingerprintEntries({"the first batch": wrap(n)}).entries for n in (1, 1, 2))
    assert first == again != other


@pytest.mark.parametrize(("stored", "base"), [(RELEASED, {}), (RELEASED_INTEGRATION, {"batch": 4})])
def test_a_released_fingerprint_is_compared_by_its_settings(stored: dict[str, Any], base: dict[str, Any]) -> None:
    current = fingerprint(build(**base))
    assert not differences(stored, current)
    assert not differences(json.loads(json.dumps(current)), stored), "as a store compares two checkpoints"
    assert [*differences(stored, fingerprint(build(**base, lr=0.1)))] == ["SGD.param_groups.0.lr"]
    assert differences(stored, fingerprint(build(**base, optimizer=torch.optim.RMSprop)))
    other_weights = fingerprint(build(**base, divisor=8))
    assert not differences(stored, other_weights)
    notice = upgrade_notice({"step": 3, "trajectory": stored}, other_weights, is_finished=True)
    assert "would go unnoticed: initial_state, frozen_parameters" in notice


@pytest.mark.parametrize("keeps_accumulation_steps", [False, True])
def test_a_run_that_has_imitated_its_first_release_gets_a_notice(keeps_accumulation_steps: bool) -> None:
    current = fingerprint(build())
    metadata = {"step": 3, "trajectory": current, "keeps_accumulation_steps": keeps_accumulation_steps}
    assert bool(upgrade_notice(metadata, current, is_finished=False)) != keeps_accumulation_steps


def test_a_rejection_names_the_differences(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    train(tmp_path, build(batch=4))
    with pytest.raises(SystemExit):
        train(tmp_path, build(batch=5, nesterov=True))
    expected = "nesterov = False, this run has True; and with different contents of the first batch; use the same"
    assert expected in capsys.readouterr().err


def test_an_integration_can_compare_its_experiment_with_a_run_directory(tmp_path: Path) -> None:
    same, other = (Experiment(*build(p=p), steps=6, microbatches=2, checkpoint_every=3) for p in (0.1, 0.2))
    assert same.differences(tmp_path) is None
    train(tmp_path, build())
    for _ in ("with a checkpoint", "with events only"):
        assert same.differences(tmp_path) == {}
        assert other.differences(tmp_path) == {"Dropout.p": ["0.1", "0.2"]}
        shutil.rmtree(checkpoint_files.checkpoints_dir(tmp_path), ignore_errors=True)


@pytest.mark.parametrize("checkpoint", [0, *in_release(3, 6)])
def test_a_released_run_continues_with_one_notice(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], checkpoint: int
) -> None:
    run_dir, store = tmp_path / "run", str(tmp_path / "store") if checkpoint == 6 else ""
    train_as_released(run_dir, RELEASED_INTEGRATION, build(batch=4), store=store)
    released = audit(read_events(run_dir))
    for step in (step for step in (3, 6) if step > checkpoint):
        checkpoint_files.remove_checkpoint(run_dir, step)
    for _ in range(2):
        train(run_dir, build(batch=4), store=store)
    events, expected = read_events(run_dir), [3] if checkpoint == 3 else []
    assert capsys.readouterr().out.count("numerics 0.1.0 up to step 3") == len(expected)
    assert [event["step"] for event in events if event["kind"] == "numerics"] == expected
    verdict = audit(events)
    assert verdict.finished and not verdict.broken
    assert any(note.startswith(f"after step {checkpoint} the run continued with") for note in verdict.notes)
    both = compare(released, verdict)
    assert both.same and both.other_versions == 6 - checkpoint


def test_a_released_store_is_usable_only_by_its_run(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    options: dict[str, Any] = {"store": str(tmp_path / "store"), "allow_change": ["steps"]}
    train_as_released(tmp_path / "first", RELEASED_INTEGRATION, build(batch=4), **options)
    train(tmp_path / "other", build(batch=4, lr=0.1))
    with pytest.raises(SystemExit):
        train(tmp_path / "other", build(batch=4, lr=0.1), **options)
    assert "belongs to another run" in capsys.readouterr().err
    for name, steps in (("second", 9), ("first", 12)):
        train(tmp_path / name, build(batch=4), steps=steps, **options)
        assert f"resumed from step {steps - 3}" in capsys.readouterr().out


@pytest.mark.parametrize("recomputes", [False, True])
def test_audit_accepts_a_range_change(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, recomputes: bool) -> None:
    if recomputes:
        monkeypatch.setattr("outlast.programs.api.state.gradients.RETAINED_BYTES", 0)
    model, optimizer = build(lr=0.0)
    with outlast.run(str(tmp_path), model, optimizer, steps=3, microbatches=2) as run:
        for step in run:
            for unit in step:
                unit.backward(model(torch.ones(4, 4)).mean() * 1e9**step, 4)
            optimizer.step()
            optimizer.zero_grad()
    events = read_events(tmp_path)
    assert any(event["kind"] == "range" for event in events)
    assert not audit(events).broken
