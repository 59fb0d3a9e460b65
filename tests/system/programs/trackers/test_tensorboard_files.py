"""TensorBoard shows the steps of all leaders, however quickly they take turns."""

from pathlib import Path

import pytest
from torch.utils.tensorboard import SummaryWriter
from tracker_services import shown_steps

from outlast.core.engine.leadership import Leadership
from outlast.programs.trackers import tensorboard_files


def test_a_curve_has_the_steps_of_all_leaders(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    tensorboard_files.order_event_files()
    groups, writers = [Leadership() for _ in range(3)], dict[int, SummaryWriter]()

    def log(group: int, step: int) -> None:
        monkeypatch.setattr(tensorboard_files, "leadership", groups[group])
        if group not in writers:
            writers[group] = SummaryWriter(str(tmp_path))
        writers[group].add_scalar("loss", 1.0, step)

    for step, leader in enumerate([0, 0, 1, 0, 1, 1, *[0] * 12], 1):
        for group, each in enumerate(groups):
            each.update(group == leader)
        log(leader, step)
        if step > 6:  # a writer that is closed starts another file
            writers[leader].close()
    log(1, 6)  # a former leader wakes up
    log(2, 0)  # a restarted script logs a baseline
    for writer in writers.values():
        writer.close()
    assert shown_steps(tmp_path) == {".": {"loss": [*range(19)]}}
