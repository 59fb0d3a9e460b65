"""What a library's model records about itself, as in a model card, may differ between groups without a warning."""

from textwrap import TextWrapper

import pytest
from torch import nn

from outlast.programs.state.stateful_objects import StatefulObjects
from outlast.programs.state.tracking import frames
from outlast.programs.state.tracking.tracker import StateTracker


class UsersModel(nn.Module):
    pass


@pytest.mark.parametrize("changed_by", [(0,), (0, 1)], ids=["the main process", "each group"])
@pytest.mark.parametrize(
    ("model_class", "attribute", "is_named"),
    [(nn.Identity, "width", False), (nn.Identity, "added_by_the_user", True), (UsersModel, "width", True)],
)
def test_a_difference_is_named_unless_only_the_library_knows_the_value(
    monkeypatch: pytest.MonkeyPatch, changed_by: tuple[int, ...], model_class: type, attribute: str, is_named: bool
) -> None:
    monkeypatch.setattr(frames, "user_frames", lambda _: [])
    lines, trackers = list[str](), list[StateTracker]()
    for group in range(2):
        model = model_class()
        model.card = TextWrapper()
        tracker = StateTracker(StatefulObjects(model, []), dict, lines.append)
        tracker.program.scope.follows_code = False
        tracker.begin()
        trackers.append(tracker)
        if group in changed_by:
            setattr(model.card, attribute, 0.5 + group)
    for step in (1, 2):
        for tracker in trackers:
            tracker.commit(step, is_checkpoint=True)
        trackers[0].compare([tracker.summary for tracker in trackers])
    is_main_value = changed_by == (0,)  # which is kept through a change of leader, and needs no warning
    assert any("differs between groups" in line for line in lines) == (is_named and not is_main_value)
    assert bool(trackers[0].main.hidden) == (is_named and is_main_value)
    assert f"model.card.{attribute}" in [record.name for record in trackers[0].state().records]
