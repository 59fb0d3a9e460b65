"""Loops with epochs, phases, carried variables, loss scaling and `break` are bitwise identical under real faults."""

import re

import pytest
from cases import in_full

from tests.system.programs.api.test_loop_shapes_on_groups import expected_digest, launch

MODES = pytest.mark.parametrize("mode", ["exact", *in_full("float")])


@pytest.mark.timing
@pytest.mark.parametrize("name", ["epochs", *in_full("recurrent")])
@MODES
def test_a_paused_group_skips_the_epochs_that_it_missed(tmp_path, name, mode):
    flags = [f"--training.accumulation={mode}", "--chaos=stop g1 at step 1 for 3s"]
    digest, out = launch(tmp_path, name, *flags, PACE="0.5")
    assert digest == expected_digest(tmp_path / "alone", name, mode)
    assert "healed from" in out or "replayed" in out


@pytest.mark.timing
@MODES
def test_sharded_ranks_match_one_process_with_short_steps_and_phases(tmp_path, mode):
    flags = ["--ranks-per-group=2", f"--data-parallel={4 if mode == 'float' else 1}"]  # a share for each rank
    digest, _ = launch(tmp_path, "epochs", *flags, f"--training.accumulation={mode}", SHARDED="1", MOMENTS="1:4:update")
    assert digest == expected_digest(tmp_path / "alone", "epochs", mode, *flags, SHARDED="1")


@pytest.mark.timing
@pytest.mark.parametrize("name", ["epochs", *in_full("adversarial", "half_precision")])
@MODES
def test_loops_train_semi_synchronously(tmp_path, name, mode):
    semi_sync = ["--fault_tolerance.semi_sync_method=local_sgd", "--fault_tolerance.sync_steps=2"]
    _, out = launch(tmp_path, name, *semi_sync, f"--training.accumulation={mode}", MOMENTS="1:5:update", PACE="0.1")
    assert re.search(r"shared weights equal +yes", out), out
