"""With `--data-parallel N`, generated programs train, log and save what they do under real DDP on N ranks."""

from collections import defaultdict
from collections.abc import Sequence
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest
import torch
from cases import by_check
from ddp_generated import train
from forked import ForkServer
from paths import PROGRAMS_DIR

from outlast.errors import EXIT_OK
from outlast.utils.batch_multiplier import DATA_PARALLEL
from tests.system.parity.test_ddp_parity import server as server

pytestmark = pytest.mark.filterwarnings("ignore")
SEEDS = {2: range(by_check(1, release=6, full=30)), 3: range(100, by_check(100, release=105, full=120))}
NAMES = {ranks: [f"{kind}-{seed}" for kind in ("hf", "trl", "lightning") for seed in SEEDS[ranks]] for ranks in SEEDS}
Outcome = dict[str, Any]


def run_ddp(server: ForkServer, directory: Path, names: Sequence[str], ranks: int) -> dict[str, Outcome]:
    """Train programs under torchrun. Return rank 0's outcome of each, with the samples of all ranks."""
    torchrun = ["-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", f"--nproc-per-node={ranks}"]
    code, text = server.run(directory, [*torchrun, PROGRAMS_DIR / "ddp_generated.py", *names])
    assert code == EXIT_OK, text[-5000:]
    outcomes = {}
    for name in names:
        parts, samples = [torch.load(file) for file in (directory / name).glob("outcome-*.pt")], defaultdict(set)
        for step, found in (item for part in parts for item in part["samples"].items()):
            samples[step] |= found
        assert len(parts) == ranks
        outcomes[name] = max(parts, key=len) | {"samples": samples}
    return outcomes


def assert_like_ddp(found: Outcome, expected: Outcome) -> None:
    for key in ("samples", "best", "files"):
        assert found[key] == expected[key], key
    assert found.get("accumulation") == expected.get("accumulation")
    for key in ("gradients", "weights"):
        torch.testing.assert_close(found[key], expected[key], rtol=1e-4, atol=1e-5)
    assert len(found["logs"]) == len(expected["logs"])
    for line, expected_line in zip(found["logs"], expected["logs"], strict=True):
        assert line == pytest.approx(expected_line, rel=1e-4, abs=1e-5)


@pytest.mark.parametrize("ranks", [ranks for ranks in NAMES if NAMES[ranks]])
def test_generated_programs_match_ddp(
    ranks: int, server: ForkServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, subtests
) -> None:
    (tmp_path / "ddp").mkdir()
    expected = run_ddp(server, tmp_path / "ddp", NAMES[ranks], ranks)
    monkeypatch.setenv(DATA_PARALLEL, str(ranks))
    monkeypatch.setenv("PL_GLOBAL_SEED", "0")  # so that the variable is removed afterwards
    for name in NAMES[ranks]:
        survive = import_module("outlast.lightning" if name.startswith("lightning") else "outlast.hf").survive
        with subtests.test(name):
            assert_like_ddp(train(name, tmp_path, partial(survive, exact=False)), expected[name])
