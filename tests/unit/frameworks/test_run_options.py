"""`survive` accepts the old and the current argument names of `outlast.run`."""

from outlast.frameworks.run_options import with_current_names


def test_an_old_name_overrides_the_default_of_an_integration() -> None:
    merged = {"checkpoint_every": 500} | with_current_names({"save_every": 3, "recheck": 0.5})
    assert merged == {"checkpoint_every": 3, "recheck": 0.5}


def test_both_names_are_passed_on_for_the_run_to_reject() -> None:
    options = {"save_every": 3, "checkpoint_every": 4}
    assert with_current_names(options) == options
