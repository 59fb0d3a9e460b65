"""Tests of the numerics version: a newer outlast resumes older runs, with a notice if its results differ."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from fake_run import plain_run
from tiny_runs import tiny_config, tiny_trainer, trained

from outlast.audit import audit, compare
from outlast.core.events import EventLog, read_events
from outlast.core.replication.protocol.decisions import Leave
from outlast.core.replication.protocol.effects import QuorumResult
from outlast.core.replication.protocol.member_info import PROTOCOL_VERSION
from outlast.core.run_dir import checkpoint_files
from outlast.errors import UserError
from outlast.trainer import Trainer
from outlast.trainer.data_order import REFERENCE_DATA_ORDER, data_order_hash
from outlast.trainer.step.trial_passes import probe_gradients
from tests.unit.core.replication.protocol.test_protocol import make_machine, wire_request

ANY_CPU = {
    "ATEN_CPU_CAPABILITY": "default",
    "MKL_CBWR": "COMPATIBLE",
    "ONEDNN_MAX_CPU_ISA": "SSE41",
    "GLIBC_TUNABLES": "glibc.cpu.hwcaps=-AVX2,-FMA,-AVX2_Usable,-FMA_Usable",
}
"""Restricts the libraries to baseline x86-64 instructions, so that all x86-64 CPUs give identical results."""


def test_data_order_matches_the_reference_version() -> None:
    assert data_order_hash() == REFERENCE_DATA_ORDER[1]


def test_gradient_probe_depends_on_the_kernels_but_not_on_the_step(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A group that joins late has different weights than a new one, but their probes must be comparable."""
    new, late = tiny_trainer(tiny_config(tmp_path / "new")), trained(tiny_config(tmp_path / "late"))
    before, found = late._outlast_engine.digest(), probe_gradients(new)
    assert probe_gradients(late) == found and late._outlast_engine.digest() == before
    assert not new._outlast_engine.workload.probe(), "on a CPU the small probe model is as informative, and cheaper"
    monkeypatch.setattr(torch.nn.functional, "silu", lambda x: x / (1 + torch.exp(-x)))  # another kernel
    assert probe_gradients(new) != found


def test_older_numerics_continue_and_newer_ones_are_rejected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    config = tiny_config(tmp_path, training={"steps": 2}, checkpoint={"interval": 1})
    trained(config)
    checkpoint_files.remove_checkpoint(tmp_path, 2)
    with monkeypatch.context() as patch:
        patch.setattr("outlast.trainer.step.workload.NUMERICS", "0.10.0")
        Trainer(config, EventLog(tmp_path, "g0.later", group=0, life="later", rank=0)).train()
    assert capsys.readouterr().out.count("numerics 0.1.0 up to step 1") == 1
    verdict = audit(read_events(tmp_path))
    assert not verdict.broken and "after step 1 the run continued with outlast's numerics 0.10.0" in verdict.notes[0]
    with pytest.raises(UserError, match=r"with outlast = '0.10.0', this run has '0.1.0'; .* --allow-change outlast$"):
        trained(config)
    allowed = tiny_config(tmp_path, training={"steps": 2}, checkpoint={"allow_change": ("outlast",)})
    assert trained(allowed).step == 2


@pytest.mark.parametrize(
    ("arithmetic", "change", "passes"),
    [
        (2, {"loss": 1e-8}, True),
        (1, {"loss": 1e-8}, False),
        (2, {"loss": 1e-3}, False),
        (2, {"grad_norm": 1e-8}, False),
        (2, {"sha256": "0"}, False),
    ],
)
def test_audit_has_a_tolerance_only_for_losses_of_another_arithmetic(
    arithmetic: int, change: dict[str, Any], passes: bool
) -> None:
    old, new = plain_run(), plain_run()
    for event in new:
        event.update(t=event["t"] + 1000, life="later", arithmetic=arithmetic)
        event.update({key: event[key] + delta for key, delta in change.items() if key in event})
    assert compare(audit(old), audit(new)).same is passes
    assert (not audit(old + new).broken) is passes, "the same steps committed by both versions"


@pytest.mark.parametrize(("ran", "other", "leaves"), [(False, 1, True), (True, 1, False), (True, 99, True)])
def test_groups_with_different_protocol_versions_do_not_train_together(ran: bool, other: int, leaves: bool) -> None:
    """A newcomer leaves; if both groups are already training, the older version leaves."""
    machine = make_machine("g0:a")
    machine.ran = ran
    request = wire_request(machine)
    peer_request = replace(request, name="g1:b", data={**request.data, "format": other, "ran": True})
    action = machine.on_quorum(QuorumResult("1.2.3", [request, peer_request]))
    assert isinstance(action, Leave) is leaves
    if isinstance(action, Leave):
        assert (
            f"outlast's protocol is {PROTOCOL_VERSION} here and {other} there" in action.reason and not action.retryable
        )
