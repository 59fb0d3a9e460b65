"""Which updates are excluded from a round's mean, and the alerts that follow."""

import math

import pytest

from outlast.core.semisync.outliers import UpdateSize, exclude_outliers
from outlast.tools.alerts.rules import AlertRules

CASES = {  # tokens, norms, recent norms, expected weights
    "huge": ([8, 8], [0.1, 1e9], [0.1], [8, 0]),
    "huge in the first round": ([8, 8], [20.0, 0.1], [], [0, 8]),
    "the peer's first steps cancel": ([8, 8], [0.12, 0.007], [], [8, 8]),
    "half are huge": ([8] * 4, [1e9, 0.1, 1e9, 0.1], [0.1], [0, 8, 0, 8]),
    "huge beside a non-finite one": ([8, 0], [1e9, math.inf], [0.1], [0, 0]),
    "huge and alone": ([8], [1e9], [0.1], [0]),
    "a huge straggler": ([500, 1], [0.1, 2.0], [0.1], [500, 0]),
    "the rate jumps": ([8, 8], [50.0, 70.0], [1e-9], [8, 8]),
    "the rate jumps for a single group": ([8], [1.0], [1e-9], [8]),
    "beside a straggler": ([500, 1], [0.5, 0.001], [], [500, 1]),
    "the peer skipped its steps": ([8, 8], [0.5, 0.0], [], [8, 8]),
    "the peer has an empty error buffer": ([8, 8], [2.0, 0.1], [2.0], [8, 8]),
    "converged": ([8, 8], [1e-9, 1e-2], [1e-9], [8, 8]),
}


@pytest.mark.parametrize("case", CASES)
def test_only_outliers_lose_their_weight(case: str) -> None:
    tokens, norms, recent, expected = CASES[case]
    recent = recent * 3
    assert (
        exclude_outliers([UpdateSize(*each, 1.0) for each in zip(tokens, norms, strict=True)], recent, ["w"]).weights
        == expected
    )


@pytest.mark.parametrize(("peers", "expected"), [([], [0, 0, 8, 8]), ([UpdateSize(8, 0.1, 1.0)], [0] * 4)])
def test_repeated_outliers_raise_the_limit_only_if_nothing_else_is_accepted(peers: list, expected: list) -> None:
    recent = [0.1] * 3
    for weight in expected:
        weights, _, recent = exclude_outliers([UpdateSize(8, 500.0, 1.0), *peers], recent, ["w"])
        assert weights[0] == weight


def test_an_exclusion_that_all_groups_report_alerts_once() -> None:
    rules = AlertRules(600, 0, 0)
    excluded = {"kind": "excluded", "t": 1, "round": 2, "member": "g1:ab", "machine": "far", "reason": "why"}
    commit = {"kind": "commit", "t": 1, "step": 1, "loss": 1.0, "tokens": 8, "weights": {"g1:ab": 8}}
    events = [excluded, commit | {"round": 1}, excluded, commit | {"round": 3}, excluded]
    (alert,), (), (), (clear,), () = ([*rules.on_event(event)] for event in events)
    assert alert.needs_you and "g1:ab on far" in alert.text and not clear.needs_you
