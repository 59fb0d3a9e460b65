"""The end of a run keeps its invariants with a fault at every effect, and the simulator notices if it doesn't."""

import inspect
from types import ModuleType

import pytest
from cases import by_check
from sim.ending import (
    EndingFault,
    EndingScenario,
    EndingViolation,
    EndingWorld,
    ending_scenarios,
    simulate_endings,
)

from outlast.core.lifecycle import ending, takeover

SCENARIOS = [*ending_scenarios()]


@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda each: "-".join(map(str, vars(each).values())))
def test_every_fault_at_every_effect_keeps_the_invariants(scenario: EndingScenario) -> None:
    assert set(EndingWorld(scenario).run()) == {0 if scenario.is_finished else 143}
    assert simulate_endings(scenario, by_check(1, full=2)) > 20


@pytest.mark.parametrize(
    ("scenario", "fault", "codes"),
    [
        (EndingScenario(), "long outage", [3]),
        (EndingScenario(is_finished=False), "short outage", [143]),
        (EndingScenario(is_finished=False), "long outage", [3]),
        (EndingScenario(is_finished=False, has_training_peer=True), "long outage", [143]),
        (EndingScenario(is_finished=False), "kill", [3]),
        (EndingScenario(groups=2, is_finished=False), "kill", [143]),
        (EndingScenario(hosts=2), "lost host", [None, 0]),
        (EndingScenario(hosts=2), "long outage", [0, 0]),
    ],
)
def test_exit_codes_after_an_early_fault(scenario, fault, codes) -> None:
    assert EndingWorld(scenario, (EndingFault(fault, 1),)).run() == codes


BUGS = {
    "a failed upload of the last step is ignored": (
        ending,
        "if not upload.is_pending:\n        return True",
        "if True:\n        return True",
    ),
    "a writer uploads only its events": (
        ending,
        "StartUpload(has_checkpoint=is_writer)",
        "StartUpload(has_checkpoint=False)",
    ),
    "a stop doesn't check the store": (ending, "if is_in_doubt and saved <", "if False and saved <"),
    "an earlier round's checkpoint is kept": (ending, "if saved == group.commit", "if saved.step == group.commit.step"),
    "an earlier round counts as stored": (ending, "if saved >= reached or", "if saved.step >= reached.step or"),
    "a failed copy is published": (ending, "if is_complete and not error:", "if is_complete:"),
    "a failed copy exits with 0": (ending, "if error and is_trained:", "if False:"),
    "an interrupted script exits with 0": (ending, "if is_trained and launch.was_cut_short:", "if False:"),
    "every host of a pool leads": (ending, "if group.is_in_pool:", "if False:"),
    "nobody takes over an open job": (takeover, "return is_leader or waited_s >= head_start_s", "return is_leader"),
    "nobody takes over an abandoned job": (takeover, "return state is JobState.ABANDONED", "return False"),
    "a group claims a job that is held": (
        takeover,
        "if status.state in (JobState.DONE, JobState.CLAIMED)",
        "if status.state is not JobState.OPEN",
    ),
}


def plant(monkeypatch: pytest.MonkeyPatch, module: ModuleType, old: str, new: str) -> None:
    """Replace a piece of the source of one of a module's functions."""
    functions = (
        each for each in vars(module).values() if inspect.isfunction(each) and each.__module__ == module.__name__
    )
    (function,) = (each for each in functions if old in inspect.getsource(each))
    namespace = dict(vars(module))
    exec(inspect.getsource(function).replace(old, new), namespace)
    monkeypatch.setattr(function, "__code__", namespace[function.__name__].__code__)


@pytest.mark.parametrize("bug", by_check(["a failed upload of the last step is ignored"], release=BUGS))
def test_the_simulator_catches_a_planted_bug(bug: str, monkeypatch: pytest.MonkeyPatch) -> None:
    plant(monkeypatch, *BUGS[bug])
    with pytest.raises(EndingViolation):
        for scenario in sorted(SCENARIOS, key=lambda each: (each.is_finished, each.hosts)):  # the quickest first
            simulate_endings(scenario)
