"""Launched trainers have the bits of the plain script or of DDP, even if a group is killed."""

import json
from pathlib import Path
from typing import Any

import pytest
import torch
from cases import by_check, in_full
from ddp_programs import train
from forked import ForkServer

from outlast.audit import audit
from outlast.core.events import read_events
from outlast.errors import EXIT_OK
from tests.system.parity.test_ddp_parity import CHECKPOINTED, ON_RANKS, SCRIPT, Ddp, assert_equal, in_one_process
from tests.system.parity.test_ddp_parity import ddp as ddp
from tests.system.parity.test_ddp_parity import server as server

pytestmark = pytest.mark.filterwarnings("ignore")
KILL = ("--chaos=kill g0 at step 3", "--fault_tolerance.min_replica_size=2")


def launch(server: ForkServer, directory: Path, case: str, *flags: str) -> dict[str, Any]:
    """Launch a case's unmodified script, check that the run is healthy, and return its outcome."""
    words = ["-m", "outlast.cli", "launch", SCRIPT, "--run-dir=run", "--page=off", *flags, "--", "plain", case]
    code, text = server.run(directory, words)
    assert code == EXIT_OK and "warning:" not in text, text[-5000:]
    report = audit(read_events(directory / "run"))
    assert report.finished and not report.broken
    states = [json.dumps(json.loads(file.read_text())) for file in directory.rglob("state.json")]
    assert states and not any('"adds_separately": true' in state for state in states)
    return torch.load(directory / f"{case}.pt")


@pytest.mark.parametrize(
    "case",
    by_check(
        ["hf-checkpointed"], full=[*CHECKPOINTED, "hf-fp16", "lightning-fp16", "hf-sft-sgd", "hf-step-sgd", "hf-t5-sgd"]
    ),
)
def test_two_groups_have_the_bits_of_ddp_through_a_kill(
    case: str, server: ForkServer, ddp: Ddp, tmp_path: Path
) -> None:
    assert_equal(launch(server, tmp_path, case, "--data-parallel=2", *KILL), ddp(case))
    assert any(event["kind"] == "heal" for event in read_events(tmp_path / "run"))


@pytest.mark.timing  # a retried step adds an exchange
@pytest.mark.parametrize("case", by_check(["hf-checkpointed"], full=[*CHECKPOINTED, "hf-step-sgd"]))
def test_the_all_reduce_overlaps_with_the_last_backward_pass(case: str, server: ForkServer, tmp_path: Path) -> None:
    launch(server, tmp_path, case, "--data-parallel=2", KILL[1])
    exchanges = (tmp_path / "exchanges.txt").read_text().split()
    assert len(exchanges) == 6 and exchanges[2:] == ["overlaps"] * 4, exchanges


@pytest.mark.parametrize("case", by_check(["hf-checkpointed"], full=CHECKPOINTED))
def test_one_group_has_the_bits_of_the_plain_script_through_a_kill(
    case: str, server: ForkServer, tmp_path: Path
) -> None:
    assert_equal(launch(server, tmp_path, case, "--data-parallel=1", KILL[0]), train(case, tmp_path / "plain"))


@pytest.mark.parametrize("case", ["hf-checkpointed", *in_full(*ON_RANKS)])
def test_groups_of_two_ranks_equal_ddp_through_a_kill(case: str, server: ForkServer, ddp: Ddp, tmp_path: Path) -> None:
    """FSDP2 adds the ranks' gradients in each backward pass, and Lightning's sequential steps the devices'."""
    found = launch(server, tmp_path, case, "--data-parallel=2", "--ranks-per-group=2", "--groups=2", *KILL)
    assert_equal(found, ddp(case), 1e-5 * ("short" in case))


def test_each_lightning_device_is_a_share(ddp: Ddp, tmp_path: Path) -> None:
    assert_equal(in_one_process(ON_RANKS[-1], 2, tmp_path, sequential=False), ddp(ON_RANKS[-1]))
