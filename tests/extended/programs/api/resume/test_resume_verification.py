"""A resume must continue as the run would have, or say what differs."""

import shutil

import pytest
from tracked_scripts import train, train_until

from outlast.audit import audit
from outlast.core.events import read_events
from outlast.errors import EXIT_REFUSED

EDITS = {"data": {"setup": "dataset.x[4:] += 1"}, "computation": {"microbatch": "loss = loss.sqrt()"}}


@pytest.mark.parametrize("name", EDITS)
@pytest.mark.parametrize("crashes", [False, True])
def test_an_edit_is_named_and_loses_nothing(tmp_path, capsys, name, crashes):
    folder = tmp_path / "run"
    if crashes:
        train(folder, {}, checkpoint_every=6)
        shutil.rmtree(folder / "checkpoints/step-00000012")
    else:
        train_until(folder, {}, 6)
    with pytest.raises(SystemExit, match=str(EXIT_REFUSED)):
        train(folder, EDITS[name])
    error = capsys.readouterr().err
    assert f"allow_change=[{name!r}]" in error
    expected, copied = train(tmp_path / "undisturbed", {}), shutil.copytree(folder, tmp_path / "copy")
    assert train(folder, {}) == expected and not audit(read_events(folder)).broken
    assert train(copied, EDITS[name], allow_change=[name]) != expected
