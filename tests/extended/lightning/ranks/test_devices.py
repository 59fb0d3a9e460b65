"""A trainer with two devices trains what Lightning's DDP trains, with the same bits on any groups and ranks."""

import csv
from pathlib import Path
from typing import Any

import pytest
import torch
from cases import by_check, in_full
from forked import FRAMEWORKS, OUTLAST
from holds import Hold, hold_env
from lightning_devices import fit
from lightning_programs import Interrupts
from paths import PROGRAMS_DIR
from shared_session import shared_directory

from outlast.errors import EXIT_OK, EXIT_REFUSED
from outlast.lightning import survive

pytestmark = pytest.mark.filterwarnings("ignore")
SCRIPT = str(PROGRAMS_DIR / "lightning_devices.py")
PROGRAMS = ("Model 1", "Model 2", "Clamps 1", "LateCounter 3", "OwnSamplers 2")
MOMENTS = "1:2:reduced 0:5:reduced"
TORCHRUN = ("-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2")
LAUNCH = (*OUTLAST, "launch", SCRIPT, "--run-dir=run")
JOBS = {
    **{name: ([*TORCHRUN, SCRIPT, *name.split()], {"GLOO_SOCKET_IFNAME": "lo"}) for name in PROGRAMS},
    "torchrun": ([*TORCHRUN, "-m", "outlast.script", SCRIPT, "--", "Model", "2"], {}),
    "groups": (
        [*LAUNCH, "--groups=2", "--ranks-per-group=2", "--training.accumulation=exact", "--", "Model", "2"],
        {"MOMENTS": MOMENTS, "STRUCK": ".", **hold_env(Hold(0, groups=2), Hold(4, groups=2))},
    ),
    "one rank": ([*LAUNCH, "--groups=1", "--ranks-per-group=1", "--", "Model", "2"], {}),
    "three ranks": ([*LAUNCH, "--ranks-per-group=3", "--", "Model", "1"], {}),
}
"""The command and the additional variables of each run with real processes."""


def run_of(name: str) -> Path:
    """Run one of `JOBS` unless any worker has, and return its directory."""
    words, env = JOBS[name]
    return shared_directory("lightning-devices", name, lambda directory: FRAMEWORKS.record(directory, words, **env))


def outcome_of(run: Path) -> dict[str, Any]:
    assert (run / "code").read_text() == str(EXIT_OK), (run / "out.txt").read_text()
    return torch.load(run / "outcome.pt")


def logged(run: Path) -> list[dict[str, float]]:
    """Return the rows of the CSV log, without those that a new leader has repeated."""
    [file] = run.glob("lightning_logs/version_*/metrics.csv")
    rows = [{k: float(v) for k, v in row.items() if v} for row in csv.DictReader(file.read_text().splitlines())]
    return [row for i, row in enumerate(rows) if row not in rows[:i]]


@pytest.mark.parametrize("program", by_check(["Model 2"], full=PROGRAMS))
def test_weights_and_logs_are_those_of_ddp(tmp_path: Path, program: str) -> None:
    name, k = program.split()
    torch.testing.assert_close(fit(name, int(k), tmp_path, survive), outcome_of(run_of(program)), rtol=1e-4, atol=1e-5)
    torch.testing.assert_close(logged(tmp_path), logged(run_of(program)), rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize("how", ["torchrun", *in_full("groups")])
def test_ranks_and_killed_groups_have_the_bits_of_one_process(tmp_path: Path, how: str) -> None:
    torch.testing.assert_close(outcome_of(run_of(how)), fit("Model", 2, tmp_path, survive), rtol=0, atol=0)
    assert logged(run_of(how)) == logged(tmp_path)
    assert (run_of(how) / "lightning_logs/version_0/checkpoints/last.ckpt").is_file()
    assert {file.name for file in run_of("groups").glob("*:*")} == {*MOMENTS.split()}, "every fault was injected"


def test_a_group_of_one_rank_computes_the_batch_of_both_devices() -> None:
    torch.testing.assert_close(outcome_of(run_of("one rank")), outcome_of(run_of("Model 2")), rtol=1e-4, atol=1e-5)


def test_a_wrong_number_of_ranks_is_answered_with_the_flag() -> None:
    out = (run_of("three ranks") / "out.txt").read_text()
    assert (run_of("three ranks") / "code").read_text() == str(EXIT_REFUSED)
    assert "use --ranks-per-group 2" in out and "Traceback" not in out


def test_one_process_computes_all_devices_and_resumes(tmp_path: Path) -> None:
    with pytest.raises(SystemExit):
        fit("Model", 2, tmp_path / "resumed", survive, [Interrupts(4)])
    resumed = fit("Model", 2, tmp_path / "resumed", survive, [Interrupts()])
    torch.testing.assert_close(resumed, fit("Model", 2, tmp_path / "once", survive), rtol=0, atol=0)
    assert resumed["rows"] == 38 and resumed["validated"] == 16
