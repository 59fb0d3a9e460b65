"""A trainer with two devices trains what Lightning's DDP trains, with the same bits on any groups and ranks."""

import csv
import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import torch
from cases import by_check, in_full
from lightning_devices import fit
from lightning_programs import Interrupts
from paths import PROGRAMS_DIR, SUPPORT

from outlast.errors import EXIT_OK, EXIT_REFUSED
from outlast.lightning import survive

pytestmark = pytest.mark.filterwarnings("ignore")
SCRIPT = str(PROGRAMS_DIR / "lightning_devices.py")
PROGRAMS = ("Model 1", "Model 2", "Clamps 1", "LateCounter 3", "OwnSamplers 2")
MOMENTS = "1:2:reduced 0:5:reduced"


@pytest.fixture(scope="module")
def runs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Run the programs with real processes, and return their parent directory."""
    directory = tmp_path_factory.mktemp("devices")
    torchrun = ["-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2"]
    launch = ["launch", SCRIPT, "--run-dir=run"]
    jobs = {
        name: {"words": [*torchrun, SCRIPT, *name.split()], "env": {"GLOO_SOCKET_IFNAME": "lo"}} for name in PROGRAMS
    }
    jobs |= {
        "torchrun": {"words": [*torchrun, "-m", "outlast.script", SCRIPT, "--", "Model", "2"]},
        "groups": {
            "words": [*launch, "--groups=2", "--ranks-per-group=2", "--", "Model", "2"],
            "env": {"MOMENTS": MOMENTS, "STRUCK": ".", "PACE": "1"},
        },
        "one rank": {"words": [*launch, "--groups=1", "--", "Model", "1"]},
    }
    modules = ["outlast.lightning", "lightning", "torchmetrics"]
    command = [sys.executable, SUPPORT / "preloaded.py", directory, json.dumps({"modules": modules, "runs": jobs})]
    done = subprocess.run(command, capture_output=True, text=True, timeout=900)
    assert done.returncode == 0, done.stderr
    return directory


def outcome_of(run: Path) -> dict[str, Any]:
    assert (run / "code").read_text() == str(EXIT_OK), (run / "out.txt").read_text()
    return torch.load(run / "outcome.pt")


def logged(run: Path) -> list[dict[str, float]]:
    """Return the rows of the CSV log, without those that a new leader has repeated."""
    [file] = run.glob("lightning_logs/version_*/metrics.csv")
    rows = [{k: float(v) for k, v in row.items() if v} for row in csv.DictReader(file.read_text().splitlines())]
    return [row for i, row in enumerate(rows) if row not in rows[:i]]


@pytest.mark.parametrize("program", by_check(["Model 2"], full=PROGRAMS))
def test_weights_and_logs_are_those_of_ddp(runs: Path, tmp_path: Path, program: str) -> None:
    name, k = program.split()
    torch.testing.assert_close(fit(name, int(k), tmp_path, survive), outcome_of(runs / program), rtol=1e-4, atol=1e-5)
    torch.testing.assert_close(logged(tmp_path), logged(runs / program), rtol=1e-4, atol=1e-5)


@pytest.mark.timing  # a fault needs the previous victim to be back before the run ends
@pytest.mark.parametrize("how", ["torchrun", *in_full("groups")])
def test_ranks_and_killed_groups_have_the_bits_of_one_process(runs: Path, tmp_path: Path, how: str) -> None:
    torch.testing.assert_close(outcome_of(runs / how), fit("Model", 2, tmp_path, survive), rtol=0, atol=0)
    assert logged(runs / how) == logged(tmp_path)
    assert (runs / how / "lightning_logs/version_0/checkpoints/last.ckpt").is_file()
    assert {file.name for file in (runs / "groups").glob("*:*")} == {*MOMENTS.split()}, "every fault was injected"


def test_a_wrong_number_of_ranks_is_answered_with_the_flag(runs: Path) -> None:
    out = (runs / "one rank/out.txt").read_text()
    assert (runs / "one rank/code").read_text() == str(EXIT_REFUSED)
    assert "use --ranks-per-group 2" in out and "Traceback" not in out


def test_one_process_computes_all_devices_and_resumes(tmp_path: Path) -> None:
    with pytest.raises(SystemExit):
        fit("Model", 2, tmp_path / "resumed", survive, [Interrupts(4)])
    resumed = fit("Model", 2, tmp_path / "resumed", survive, [Interrupts()])
    torch.testing.assert_close(resumed, fit("Model", 2, tmp_path / "once", survive), rtol=0, atol=0)
    assert resumed["rows"] == 38 and resumed["validated"] == 16
