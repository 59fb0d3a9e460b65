"""The three-terminal recipe of torchtitan with torchft, with only the module name changed."""

import json
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from cases import in_full
from titan_jobs import TitanServer

from outlast.audit import Audit, audit
from outlast.core.events import read_events

pytest.importorskip("torchft")

Titan = Callable[[str], TitanServer]
DROP_IN, ORIGINAL = "outlast.titan.train", "torchtitan.train"
SYNCHRONOUS = {"semi_sync_method": None}
GLOO = {"process_group": "gloo", "process_group_timeout_ms": 120_000}
"""What torchft itself needs on a busy CPU."""


def run_recipe(
    server: TitanServer,
    directory: Path,
    case: str,
    settings: dict[str, Any],
    *,
    module: str = DROP_IN,
    lighthouse: str = "outlast",
    ranks: int = 1,
    kill_at: int = 0,
    flags: tuple[str, ...] = (),
) -> list[str]:
    """Run two groups, with `settings` as dotted flags on 0.3, and else in the config. Return each group's output."""
    groups = []
    for number in range(2):
        args, env = ["--module", "torchft_configs", "--config", "recipe"], dict[str, str]()
        values = {"replica_id": number, "group_size": 2} | settings
        if server.version == "0.3":
            args += ["--fault_tolerance.enable", *(f"--fault_tolerance.{key}={value}" for key, value in values.items())]
        else:
            env["FAULT_TOLERANCE"] = json.dumps(values)
        groups.append(([*args, *flags], env | ({"KILL_AT": str(kill_at)} if kill_at and number else {})))
    job = json.dumps({"lighthouse": lighthouse, "module": module, "ranks": ranks, "groups": groups})
    code, output = server.run(directory, ["-m", "torchft_terminals", job], CASE=case)
    outputs = [(directory / f"group{number}.txt").read_text() for number in range(2)]
    assert code == 0, "\n".join([output, *outputs])
    assert (directory / "killed").exists() == bool(kill_at)
    return outputs


def audited(directory: Path) -> Audit:
    report = audit(read_events(directory / "outputs/outlast"))
    assert report.broken == () and report.finished and report.units_exactly_once
    return report


def events(directory: Path, kind: str) -> list[dict[str, Any]]:
    return [event for event in read_events(directory / "outputs/outlast") if event["kind"] == kind]


def committed_losses(directory: Path) -> list[float]:
    losses = {event["step"]: event["loss"] for event in events(directory, "commit")}
    return [losses[step] for step in sorted(losses)]


def mean_logged_losses(outputs: list[str]) -> list[float]:
    """Return each step's mean over the losses that the groups of torchtitan with torchft have logged."""
    losses = [map(float, re.findall(r"step: +\d+ .*?loss: +([\d.]+)", output)) for output in outputs]
    return [sum(step) / len(step) for step in zip(*losses, strict=True)]


def test_synchronous_recipe_shares_torchfts_global_batch(titan: Titan, tmp_path: Path) -> None:
    outputs = run_recipe(titan("0.3"), tmp_path, "llama-steps3-seed0", SYNCHRONOUS)
    assert audited(tmp_path).steps == 3
    assert {event["group"] for event in events(tmp_path, "commit")} == {0, 1}
    assert all("global batch size 4" in output and 'using "gloo"' in output for output in outputs)


@pytest.mark.parametrize(
    ("version", "lighthouse"), [("0.3", "torchft"), *in_full(("0.4", "outlast"), ("0.5", "outlast"))]
)
def test_sharded_synchronous_recipe_is_identical_after_a_kill(
    titan: Titan, tmp_path: Path, version: str, lighthouse: str
) -> None:
    for name, kill_at in (("calm", 0), ("killed", 3)):
        run_recipe(
            titan(version), tmp_path / name, "llama-dp2", SYNCHRONOUS, lighthouse=lighthouse, ranks=2, kill_at=kill_at
        )
    assert events(tmp_path / "killed", "heal")
    assert audited(tmp_path / "killed").final_digest == audited(tmp_path / "calm").final_digest


@pytest.mark.parametrize(
    ("version", "lighthouse", "method"),
    [("0.3", "torchft", "diloco"), *in_full(("0.3", "outlast", "local_sgd"), ("0.5", "outlast", "diloco"))],
)
def test_sharded_semi_synchronous_recipe_survives_a_kill(
    titan: Titan, tmp_path: Path, version: str, lighthouse: str, method: str
) -> None:
    settings = {} if method == "diloco" else {"semi_sync_method": method}
    run_recipe(titan(version), tmp_path, "llama-dp2-steps20", settings, lighthouse=lighthouse, ranks=2, kill_at=12)
    assert audited(tmp_path).steps == 20 and events(tmp_path, "heal")
    assert {event["fragment"] for event in events(tmp_path, "commit")} == ({0, 1} if method == "diloco" else {0})


def test_synchronous_losses_are_torchfts(titan: Titan, tmp_path: Path) -> None:
    outputs = run_recipe(titan("0.3"), tmp_path / "torchft", "llama-steps12", SYNCHRONOUS | GLOO, module=ORIGINAL)
    run_recipe(titan("0.3"), tmp_path / "outlast", "llama-steps12", SYNCHRONOUS | GLOO)
    assert committed_losses(tmp_path / "outlast") == pytest.approx(mean_logged_losses(outputs), abs=2e-5)


@pytest.mark.parametrize(("method", "round_steps"), [("diloco", 2), *in_full(("local_sgd", 4))])
def test_semi_synchronous_losses_are_torchfts(titan: Titan, tmp_path: Path, method: str, round_steps: int) -> None:
    settings = {"semi_sync_method": method, "sync_steps": 4} | GLOO
    outputs = run_recipe(titan("0.3"), tmp_path / "torchft", "llama-steps16", settings, module=ORIGINAL)
    run_recipe(titan("0.3"), tmp_path / "outlast", "llama-steps16", settings)
    losses = mean_logged_losses(outputs)
    expected = [sum(losses[first : first + round_steps]) / round_steps for first in range(0, 16, round_steps)]
    rounds = {event["round"]: event["loss"] for event in events(tmp_path / "outlast", "commit") if event["loss"]}
    assert [*rounds.values()] == pytest.approx(expected, abs=2e-5)


@pytest.mark.parametrize("version", ["0.3", *in_full("0.5")])
def test_run_continues_from_a_torchft_checkpoint(titan: Titan, tmp_path: Path, version: str) -> None:
    flags, resume = (), "--resume-step=4"
    if version == "0.3":
        flags, resume = ("--checkpoint.enable", "--checkpoint.interval=4"), "--checkpoint.load_step=4"
    server, case = titan(version), "llama-steps8-checkpoint4"
    expected = mean_logged_losses(run_recipe(server, tmp_path, case, SYNCHRONOUS | GLOO, module=ORIGINAL, flags=flags))
    run_recipe(server, tmp_path, case, SYNCHRONOUS | GLOO, flags=(*flags, resume))
    assert committed_losses(tmp_path) == pytest.approx(expected[4:], abs=2e-5)
