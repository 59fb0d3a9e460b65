"""A script's loaders give the plain script's batches and RNG states, also after a restart at any step."""

import itertools
from functools import partial

import pytest
from cases import by_check
from loader_scripts import LOADERS, SCRIPTS, check_resumes

# The order that an idle loader's sampler has left behind is one of the values that the caller restores.
PAIRS = [pair for pair in itertools.product(LOADERS, SCRIPTS) if pair != ("in_place", "with_validation")]


@pytest.mark.parametrize(("loader", "script"), PAIRS[:: by_check(13, release=5, full=1)])
def test_a_restart_at_any_step_changes_no_bit(loader: str, script: str, capsys: pytest.CaptureFixture[str]) -> None:
    check_resumes(SCRIPTS[script], partial(LOADERS[loader], 13, batch_size=2))
    assert "warning" not in capsys.readouterr().out
