"""A tensor that no checkpoint holds is named if another host has rounded it differently."""

from pathlib import Path

import pytest
from tracked_scripts import train, train_until

TABLE = """def make():
    table = torch.arange(6000.0).view(60, 100).sin()
    table[7, 7] += {error}
    return table
{statement}"""
PLACES = {
    "model.table": "model.register_buffer('table', make(), persistent=False)",
    "model.0.rotations": "model[0].rotations = make() * 1j + make()",
    "betas": "betas = make().numpy()",
}


@pytest.mark.parametrize("name", PLACES)
def test_a_resume_names_a_table_that_is_rounded_differently(tmp_path: Path, capsys, name: str) -> None:
    first, other = ({"setup": TABLE.format(error=error, statement=PLACES[name])} for error in (0, 1e-7))
    train_until(tmp_path, first, 2)
    train_until(tmp_path, first, 4)
    assert "warning" not in capsys.readouterr().out
    train(tmp_path, other)
    assert f"warning: {name} isn't saved, and differs slightly" in capsys.readouterr().out


def test_scratch_memory_and_what_training_changes_get_no_warning(tmp_path: Path, capsys) -> None:
    setup = "model.register_buffer('mean', torch.ones(4), persistent=False); model.scratch = torch.full([4], {})"
    update = "model.mean += 1e-6"
    train_until(tmp_path, {"setup": setup.format(1.0), "update": update}, 2)
    train(tmp_path, {"setup": setup.format(2.0), "update": update})
    assert "warning" not in capsys.readouterr().out
