"""`training_step` may write to weights, with the result that Lightning has alone."""

import pytest
import torch
from forked import FRAMEWORKS
from lightning_teacher import Pair, main
from paths import PROGRAMS_DIR
from runs import Shell

from outlast.lightning import survive


@pytest.mark.parametrize("check", [True, "buffers"])
@pytest.mark.parametrize("variant", ["PLAIN", "NORMALIZES", "EVERY_OTHER_BATCH"])
@pytest.mark.parametrize("accumulated", [1, 2])
def test_one_process_has_the_weights_of_lightning(tmp_path, monkeypatch, accumulated, variant, check):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv(variant, "1")
    torch.testing.assert_close(main(accumulated, lambda trainer: survive(trainer, check=check)), main(accumulated))


def test_a_write_through_an_alias_is_rejected(tmp_path, monkeypatch, capsys):
    def training_step(self, x, index):
        self.aliases[0].lerp_(self.student.weight.data, 0.1)
        return self.student(x).square().mean()

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(Pair, "on_fit_start", lambda self: vars(self).update(aliases=[self.teacher.weight.data]))
    monkeypatch.setattr(Pair, "training_step", training_step)
    with pytest.raises(SystemExit, match="2"):
        main(1, survive)
    assert "through a tensor that it took from the parameter earlier" in capsys.readouterr().err


def test_a_kill_changes_no_bit(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("NORMALIZES", "1")
    launch = f"outlast launch {PROGRAMS_DIR / 'lightning_teacher.py'} --page=off --run-dir=run"
    flags = "--data-parallel=1 --groups=2 --fault_tolerance.min_replica_size=2"
    shell = Shell(
        tmp_path / "output", f"{launch} {flags} -- 2 weights.pt", tmp_path, {"NORMALIZES": "1"}, server=FRAMEWORKS
    )
    assert shell.end() == 0 and (tmp_path / "killed").exists(), shell.output()
    weights = torch.load(tmp_path / "weights.pt")
    torch.testing.assert_close(weights, main(2))
    torch.testing.assert_close(weights, main(2, lambda trainer: survive(trainer, exact=False)), rtol=0, atol=0)
