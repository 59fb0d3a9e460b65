"""The generated scripts are valid, and their hidden state affects the weights."""

from dataclasses import replace
from pathlib import Path

import pytest
from cases import by_check
from parity.hidden_state import Script

from tests.system.parity.test_hidden_state import Harness, check, write
from tests.system.parity.test_hidden_state import cheap_runs as cheap_runs

pytestmark = pytest.mark.filterwarnings("ignore")  # of the frameworks, about such small programs


@pytest.mark.parametrize("seed", range(by_check(1, full=24)))
def test_a_script_is_valid_and_its_state_affects_the_weights(seed: int, tmp_path: Path) -> None:
    file = write(script := Script.draw(seed), tmp_path)
    kept, lost = Harness(file, "kept"), Harness(file, "lost", reset_step=3)
    assert kept.weights and lost.weights and kept.weights != lost.weights, script
    check(replace(script, kind=""), tmp_path)
