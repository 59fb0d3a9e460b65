"""Where outlast runs code and then undoes or repeats it, state ends as in the plain program, or a message names it."""

import pytest
from cases import by_check
from out_of_turn.law import judge
from out_of_turn.places import PLACES
from out_of_turn.states import STATES, State

_SAMPLE = {
    "loop_head": ("frozen_parameter_in_model", "learning_rate_in_model", "list_in_closure", "int_in_global"),
    "loop_trial": ("list_in_model", "int_in_closure"),
    "transformers_epoch_begin": ("frozen_parameter_in_model", "replaced_buffer_in_model", "scheduler_in_model"),
    "transformers_evaluation": ("list_in_trainer", "read_list_in_global", "persistent_buffer_in_model"),
    "lightning_epoch_start": ("non_persistent_buffer_in_model", "optimizer_state_in_model", "list_in_callback"),
    "lightning_training_step": ("list_in_model", "summed_metric_in_model"),
    "lightning_rank_batch_end": (
        "frozen_parameter_in_model",
        "scheduler_in_model",
        "int_in_class",
        "iterator_in_model",
    ),
    "lightning_validation": ("list_in_model", "metric_with_a_history_in_model"),
}
"""The pairs of every check. The states of a place share one script."""
_RELEASE_STRIDE = 6


def is_in_sample(place: str, state: State) -> bool:
    return state.id in _SAMPLE.get(place, ())


def is_in_release(place: str, state: State) -> bool:
    """Select every state that shares a script, and some of those that need their own: others at each place."""
    position = [*PLACES].index(place) + [*STATES].index(state.id)
    return is_in_sample(place, state) or not PLACES[place].needs_own_run(state) or position % _RELEASE_STRIDE == 0


def pairs() -> list[tuple[str, str]]:
    is_selected = by_check(is_in_sample, release=is_in_release, full=lambda *_: True)
    return [
        (name, state.id)
        for name, place in PLACES.items()
        for state in STATES.values()
        if place.applies_to(state) and is_selected(name, state)
    ]


def selected_states(request: pytest.FixtureRequest, place: str) -> list[State]:
    """Return the states that this session tests at a place, so that a pair that is selected alone also runs alone."""
    items = (item for item in request.session.items if getattr(item, "function", None) is request.function)
    chosen = {item.callspec.params["state"] for item in items if item.callspec.params["place"] == place}
    return [state for state in STATES.values() if state.id in chosen]


@pytest.mark.parametrize(("place", "state"), pairs())
def test_state_is_right_or_named(place: str, state: str, request: pytest.FixtureRequest) -> None:
    verdict, outcome = judge(place, STATES[state], selected_states(request, place))
    if not verdict.is_lawful:
        script = request.getfixturevalue("tmp_path") / "train.py"
        script.write_text((outcome.directory / "train.py").read_text())
        script.with_name("output.txt").write_text(outcome.output)
        pytest.fail(f"{verdict.kind}: {verdict.detail}\nThe script and its output are in {script.parent}", False)
