"""The keys of stateful objects are a checkpoint format: outlast's classes pin them, and users' classes don't."""

from outlast.programs.state.object_keys import object_key
from outlast.programs.state.stateful_objects import UserValues, display_name


def test_a_pinned_label_replaces_the_class_name() -> None:
    assert object_key(2, UserValues()) == "2.Values"
    assert display_name("2.Values") == "run.state"


def test_a_subclass_does_not_inherit_a_pinned_label() -> None:
    class Scores(UserValues):
        pass

    assert object_key(0, Scores()) == "0.Scores"
