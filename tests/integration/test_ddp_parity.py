"""With `--data-parallel 1` a trainer has the bits of the plain script, and with 2 those of DDP on the same shares."""

import json
import os
import sys
from collections.abc import Callable, Iterator
from functools import cache, partial
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest
import torch
from ddp_programs import train
from job_server import JobServer
from paths import SUPPORT

from outlast.audit import audit
from outlast.errors import EXIT_OK
from outlast.events import read_events
from outlast.utils.batch_multiplier import DATA_PARALLEL

pytestmark = pytest.mark.filterwarnings("ignore")
SCRIPT = SUPPORT / "ddp_programs.py"
QUICK = ("hf-checkpointed", "lightning-checkpointed")
CASES = (
    *(f"{name}-{words}" for name in ("hf", "lightning") for words in ("sgd-short", "bf16", "halved", "fp16")),
    *("hf-t5-sgd", "hf-mean-sgd", "hf-counts-sgd", "hf-step-sgd", "hf-local-sgd", "hf-unscaled-fp16", "hf-lora"),
    *("hf-sft-sgd", "hf-dpo-sgd", "lightning-clamps-sgd"),
)
ON_RANKS = ("hf-fsdp-sgd-short", "lightning-devices-single", "lightning-devices-sgd-short")
TOGETHER = (QUICK, CASES, ON_RANKS)
KILL = ("--chaos=kill g0 at step 3", "--fault_tolerance.min_replica_size=2")
Ddp = Callable[[str], dict[str, Any]]


def marked(*cases: str) -> list[Any]:
    return [case if case in QUICK else pytest.param(case, marks=pytest.mark.full) for case in cases]


@pytest.fixture(scope="module")
def server() -> Iterator[JobServer]:
    preload = ["outlast.hf", "outlast.lightning", "transformers.models.llama.modeling_llama", "lightning"]
    started = JobServer(sys.executable, os.environ | {"GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1"}, preload)
    yield started
    started.close()


@pytest.fixture(scope="module")
def ddp(server: JobServer, tmp_path_factory: pytest.TempPathFactory) -> Ddp:
    """Return a function that returns a case's outcome under DDP. One job trains several cases."""

    @cache
    def run(cases: tuple[str, ...]) -> Path:
        torchrun = ["-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2"]
        code, text = server.run(directory := tmp_path_factory.mktemp("ddp"), [*torchrun, SCRIPT, "ddp", *cases])
        assert code == EXIT_OK, text[-5000:]
        return directory

    return lambda case: torch.load(run(next(each for each in TOGETHER if case in each)) / f"{case}.pt")


def launch(server: JobServer, directory: Path, case: str, *flags: str) -> dict[str, Any]:
    """Launch a case's unmodified script, check that the run is healthy, and return its outcome."""
    words = ["-m", "outlast.cli", "launch", SCRIPT, "--run-dir=run", "--page=off", *flags, "--", "plain", case]
    code, text = server.run(directory, words)
    assert code == EXIT_OK and "warning:" not in text, text[-5000:]
    report = audit(read_events(directory / "run"))
    assert report.finished and not report.broken
    states = [json.dumps(json.loads(file.read_text())) for file in directory.rglob("state.json")]
    assert states and not any('"adds_separately": true' in state for state in states)
    return torch.load(directory / f"{case}.pt")


def in_one_process(case: str, ranks: int, directory: Path, **options: Any) -> dict[str, Any]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(DATA_PARALLEL, str(ranks))
        survive = import_module(f"outlast.{case.split('-')[0]}").survive
        return train(case, directory, partial(survive, exact=False, **options))


def assert_equal(found: dict[str, Any], expected: dict[str, Any], tolerance: float = 0.0) -> None:
    for key in ("norms", "weights", "losses"):
        allowed = max(tolerance, 1e-6 * (key == "losses"))  # DDP adds those in another order
        torch.testing.assert_close(found[key], expected[key], rtol=allowed, atol=allowed, equal_nan=key == "norms")


@pytest.mark.parametrize("case", marked(*QUICK, *CASES, "hf-step-edits", "lightning-manual"))
def test_one_share_has_the_bits_of_the_plain_script(case: str, tmp_path: Path, capfd: Any) -> None:
    assert_equal(in_one_process(case, 1, tmp_path), train(case, tmp_path / "plain"))
    out = capfd.readouterr().out
    assert "warning:" not in out and out.count("returns a mean loss") == ("t5" in case)


@pytest.mark.parametrize("case", marked(*QUICK, *CASES))
def test_two_shares_have_the_bits_of_ddp(case: str, ddp: Ddp, tmp_path: Path) -> None:
    assert_equal(in_one_process(case, 2, tmp_path), expected := ddp(case))
    assert ("fp16" in case) != torch.tensor(expected["norms"]).isfinite().all()


@pytest.mark.full
@pytest.mark.parametrize("case", [*QUICK, "hf-fp16", "lightning-fp16", "hf-sft-sgd", "hf-step-sgd", "hf-t5-sgd"])
def test_two_groups_have_the_bits_of_ddp_through_a_kill(case: str, server: JobServer, ddp: Ddp, tmp_path: Path) -> None:
    assert_equal(launch(server, tmp_path, case, "--data-parallel=2", *KILL), ddp(case))
    assert any(event["kind"] == "heal" for event in read_events(tmp_path / "run"))


@pytest.mark.full
@pytest.mark.parametrize("case", [*QUICK, "hf-step-sgd"])
def test_the_all_reduce_overlaps_with_the_last_backward_pass(case: str, server: JobServer, tmp_path: Path) -> None:
    launch(server, tmp_path, case, "--data-parallel=2", KILL[1])
    exchanges = (tmp_path / "exchanges.txt").read_text().split()
    assert len(exchanges) == 6 and exchanges[2:] == ["overlaps"] * 4, exchanges


@pytest.mark.full
@pytest.mark.parametrize("case", QUICK)
def test_one_group_has_the_bits_of_the_plain_script_through_a_kill(
    case: str, server: JobServer, tmp_path: Path
) -> None:
    assert_equal(launch(server, tmp_path, case, "--data-parallel=1", KILL[0]), train(case, tmp_path / "plain"))


@pytest.mark.full
@pytest.mark.parametrize("case", [QUICK[0], *ON_RANKS])
def test_groups_of_two_ranks_equal_ddp_through_a_kill(case: str, server: JobServer, ddp: Ddp, tmp_path: Path) -> None:
    """FSDP2 adds the ranks' gradients in each backward pass, and Lightning's sequential steps the devices'."""
    found = launch(server, tmp_path, case, "--data-parallel=2", "--ranks-per-group=2", "--groups=2", *KILL)
    assert_equal(found, ddp(case), 1e-5 * ("short" in case))


@pytest.mark.full
def test_each_lightning_device_is_a_share(ddp: Ddp, tmp_path: Path) -> None:
    assert_equal(in_one_process(ON_RANKS[-1], 2, tmp_path, sequential=False), ddp(ON_RANKS[-1]))
