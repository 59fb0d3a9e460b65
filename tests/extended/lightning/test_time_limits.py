"""Lightning's decisions by time are the same on all groups, and its time survives a restart."""

import json
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import torch
from forked import EXACT, FRAMEWORKS, OUTLAST
from lightning.pytorch.callbacks import Timer
from lightning_programs import PROGRAMS, Interrupts, fit
from lightning_timed import FakeTime, fake_time, fit_timed
from parity.healing import InProcessHeal
from paths import PROGRAMS_DIR

from outlast.errors import EXIT_STOPPED

pytestmark = pytest.mark.filterwarnings("ignore")


def decisions(trainer: Any) -> list[Any]:
    written = sorted(path.name for path in Path(trainer.checkpoint_callback.dirpath).iterdir())
    return [trainer.global_step, trainer.lightning_module.validated_at, written]


def test_decisions_are_those_of_plain_lightning_and_pauses_do_not_count(tmp_path: Path) -> None:
    plain = fit_timed(tmp_path / "plain", 1, 200, wrap=lambda trainer: trainer)
    assert decisions(plain)[:2] == [10, [3, 6, 9, 10]] and len(decisions(plain)[2]) > 1
    with pytest.raises(SystemExit, match=str(EXIT_STOPPED)):
        fit_timed(tmp_path / "run", 1, 200, [Interrupts(5)])
    FakeTime.now_s += 1e6
    resumed = fit_timed(tmp_path / "run", 1, 200)
    assert decisions(resumed) == decisions(plain)
    torch.testing.assert_close(resumed.lightning_module.state_dict(), plain.lightning_module.state_dict())
    with fake_time():
        assert 200 <= next(c for c in resumed.callbacks if isinstance(c, Timer)).time_elapsed() < 300


def test_a_group_that_catches_up_repeats_the_decisions(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with closing(InProcessHeal(3)) as heal:
        with heal.donating(), pytest.raises(SystemExit, match=str(EXIT_STOPPED)):
            fit_timed(tmp_path / "donor", 2, 130, [Interrupts(4)])
        monkeypatch.setattr(FakeTime, "batch_s", 3.0)  # by its own clock, the next validation would be much later
        with heal.joining(replays=True):
            joiner = fit_timed(tmp_path / "joiner", 2, 130)
    assert decisions(joiner)[:2] == [5, [2, 4, 5]]


def test_only_a_higher_max_time_reopens_a_run(tmp_path: Path) -> None:
    first, again, longer = (fit_timed(tmp_path, 1, seconds).global_step for seconds in (80, 80, 160))
    assert first == again < longer


@pytest.mark.parametrize("name, limit", [("Adversarial", "max_steps"), ("Streams", "max_epochs")])
def test_a_run_without_a_known_length_is_extended(tmp_path: Path, name: str, limit: str) -> None:
    def weights(directory: str, value: int) -> Any:
        limits: Any = {"max_epochs": -1, limit: value}
        return fit(PROGRAMS[name], tmp_path / directory, 3, **limits).lightning_module.state_dict()

    torch.testing.assert_close(weights("twice", 2), weights("twice", 2), rtol=0, atol=0)
    torch.testing.assert_close(weights("twice", 4), weights("once", 4), rtol=0, atol=0)


def test_groups_with_different_clocks_and_kills_agree(tmp_path: Path) -> None:
    words = [*OUTLAST, "launch", PROGRAMS_DIR / "lightning_timed.py", "--groups=2", *EXACT, "--run-dir=run"]
    words += ["--fault_tolerance.min_replica_size=2"]
    code, output = FRAMEWORKS.run(tmp_path / "groups", words, MOMENTS="0:5:reduced 1:10:reduced", STRUCK=".")
    assert code == 0 and "Time limit reached" in output, output
    assert len([*(tmp_path / "groups").glob("*:reduced")]) == 2, "both groups were killed"
    first, second = (json.loads((tmp_path / f"groups/result{group}.json").read_text()) for group in (0, 1))
    assert first == second and len(first["validated at"]) > 3
