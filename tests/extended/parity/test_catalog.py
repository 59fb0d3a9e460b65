"""The entries of the libraries' catalogs survive a restart: a seeded sample with `--release`, and all with `--full`."""

from pathlib import Path

import pytest
from cases import by_check
from catalog.expectations import EXCEPTIONS
from catalog.kinds import KINDS

from tests.system.parity.test_catalog import SWEEP_TIMEOUT_S, sweep


@pytest.mark.timeout(SWEEP_TIMEOUT_S)
@pytest.mark.parametrize("kind", KINDS)
def test_entries_survive_a_restart_and_one_heals(kind: str, tmp_path: Path, record_property) -> None:
    lines = sweep(tmp_path, kind, *by_check(["--sample=3"], full=[])).splitlines()
    assert any(line.endswith("also heals") for line in lines)
    if untested := [line.partition(":")[0] for line in lines if ": not tested: " in line]:
        record_property("summary", f"not tested, as they fail without outlast ({len(untested)}): {' '.join(untested)}")


@pytest.mark.timeout(SWEEP_TIMEOUT_S)
def test_entries_that_are_resumed_unchanged_have_their_plain_bits(tmp_path: Path) -> None:
    entries = ("callback/LearningRateFinder", "callback/ModelPruning", "trainer/DPOTrainer")
    assert sweep(tmp_path, "--alone", *entries).count(": survives") == len(entries)


def test_the_exceptions_are_named_in_their_first_steps(tmp_path: Path) -> None:
    output = sweep(tmp_path, *EXCEPTIONS)
    assert output.count(": warned: ") + output.count(": rejected: ") == len(EXCEPTIONS), output


@pytest.mark.parametrize("name", ["LearningRateFinder", "OnExceptionCheckpoint", "SpikeDetection", "ThroughputMonitor"])
def test_the_callbacks_that_need_outlasts_help_survive_a_restart_and_a_new_leader(name: str, tmp_path: Path) -> None:
    assert "also heals" in sweep(tmp_path, "--heal=all", f"callback/{name}")
