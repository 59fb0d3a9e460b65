"""A script resumes with other initial weights only if nothing but the draw of the trainable ones differs."""

import sys

import pytest
import torch
from torch import nn

from outlast.core.gradients.numerics.mismatch_message import describe_difference
from outlast.core.run_dir.run_identity import INITIAL_STATE
from outlast.launch.rank.unmodified.default_seed import use_default_seed
from outlast.programs.state.fingerprint.random_init import RandomInit

FIRST, SECOND = 2**60 + 1, 2**60 + 2
"""Seeds like those with which PyTorch starts."""


@pytest.mark.parametrize("seed", [1, FIRST])
def test_seed_of_the_model_counts_and_not_that_of_its_trainer(monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    monkeypatch.setitem(sys.modules, "transformers.trainer", sys)
    torch.manual_seed(seed)
    model = nn.Linear(2, 2)
    torch.manual_seed(42)
    init = RandomInit.of(model, [], hashes_data=True)
    assert init and init.is_seeded == (seed == 1)


def test_a_group_that_starts_with_other_weights_gets_words_instead_of_hashes() -> None:
    message = describe_difference({INITIAL_STATE: "0123"}, {INITIAL_STATE: "4567"})
    assert "different initial weights" in message and "0123" not in message


@pytest.mark.parametrize("is_seeded", [False, True])
def test_setting_the_default_seed_counts_as_setting_one(capsys: pytest.CaptureFixture[str], is_seeded: bool) -> None:
    use_default_seed(0, announces=True)
    if is_seeded:
        torch.manual_seed(0)
    nn.Linear(1, 1)
    assert ("sets no seed" in capsys.readouterr().out) != is_seeded
