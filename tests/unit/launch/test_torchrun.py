"""The torchrun wrapper leaves the validation of settings to its ranks."""

import pytest

from outlast.torchrun import _stop_grace_s
from outlast.trainer.config import Checkpoint


@pytest.mark.parametrize("value", ["nan", "inf", "soon"])
def test_an_invalid_grace_period_is_left_for_the_ranks_to_report(value: str) -> None:
    assert _stop_grace_s([f"--checkpoint.stop_grace_s={value}"]) == Checkpoint.stop_grace_s
    assert _stop_grace_s(["--checkpoint.stop_grace_s=7"]) == 7
