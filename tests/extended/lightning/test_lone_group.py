"""A group without peers runs a step's only batch in Lightning's loop, with the bits of one that replays it."""

from contextlib import closing
from functools import partial
from pathlib import Path
from unittest import mock

import pytest
from lightning_programs import PROGRAMS, Interrupts, fit, outcome
from parity.healing import InProcessHeal, SolitaryGroup

from outlast.errors import EXIT_STOPPED
from outlast.lightning.replicated_window import ReplicatedWindow
from tests.system.lightning.test_parity import assert_same

pytestmark = pytest.mark.filterwarnings("ignore")


@pytest.mark.parametrize("name", ["Collects", "Normalizes"])
def test_batches_are_recorded_only_as_a_check_and_for_a_joiner(name: str, tmp_path: Path) -> None:
    train = partial(fit, PROGRAMS[name], k=1, max_steps=14)
    with closing(InProcessHeal(-1)) as with_peers, with_peers.donating():
        expected = outcome(train(tmp_path / "replayed"))
    counting = mock.patch.object(ReplicatedWindow, "_replay", autospec=True, side_effect=ReplicatedWindow._replay)
    with closing(InProcessHeal(5)) as heal, mock.patch.object(SolitaryGroup, "num_groups", 1):
        with heal.donating(), counting as replay, pytest.raises(SystemExit, match=str(EXIT_STOPPED)):
            train(tmp_path / "donor", extra=[Interrupts(6)])
        assert [call.args[0]._step for call in replay.call_args_list] == [1, 2, 4, 6]
        with heal.joining(replays=True):
            assert_same(outcome(train(tmp_path / "joiner")), expected)
    assert any('"replayed":1' in log.read_text() for log in tmp_path.glob("joiner/_outlast/events/*"))
