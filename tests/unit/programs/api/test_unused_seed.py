"""The notice that a script's own seed doesn't decide the shuffling."""

import pytest
import torch

from outlast.config.context.launch_context import launch_context
from outlast.programs.api.checks.diagnostics import unused_seed_notices


@pytest.mark.parametrize(("is_unmodified", "remedy"), [(False, "pass seed=7"), (True, "call seed_everything(7)")])
def test_the_remedy_uses_what_the_script_knows(
    monkeypatch: pytest.MonkeyPatch, is_unmodified: bool, remedy: str
) -> None:
    monkeypatch.setattr(launch_context, "is_unmodified", is_unmodified)
    torch.manual_seed(7)
    (notice,) = unused_seed_notices()
    assert remedy in notice and "survive" not in notice
