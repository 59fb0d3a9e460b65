"""The rate, the number of groups and the hosts in a run's status."""

from typing import Any

import pytest

from outlast.launch.console.throughput import StepShape, format_groups, format_hosts, format_rate


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"shares": [2, 1], "max_groups": 8}, 8),
        ({}, 8),
        ({"trajectory": {"fault_tolerance.semi_sync_method": "diloco"}}, 0),
    ],
)
def test_the_number_of_usable_groups_comes_from_the_start_event(fields: dict[str, Any], expected: int) -> None:
    shape = StepShape()
    shape.add({"t": 1.0, "kind": "start", "units": 8, **fields})
    assert shape.max_groups == expected


@pytest.mark.parametrize("order", [1, -1])
def test_the_latest_number_of_usable_groups_counts(order: int) -> None:
    shape = StepShape()
    start = {"t": 1.0, "kind": "start", "units": 8, "shares": [2, 1], "max_groups": 8}
    for event in (start, {"t": 2.0, "kind": "shares", "shares": [2, 1], "max_groups": 2})[::order]:
        shape.add(event)
    assert shape.max_groups == 2


def test_a_rate_never_rounds_to_zero() -> None:
    texts = [format_rate(rate, "samples") for rate in (12345.6, 26.66, 2.666, 0.0004123, 0.0)]
    assert texts == ["12,346 samples/s", "26.7 samples/s", "2.67 samples/s", "0.000412 samples/s", ""]


@pytest.mark.parametrize(
    ("num_training", "max_groups", "num_expected", "text"),
    [
        (1, 4, 1, "groups 1 of 4 possible"),
        (1, 4, 2, "groups 1/2"),
        (4, 4, 4, "groups 4/4"),
        (4, 4, None, "groups 4"),
        (5, 4, None, "groups 5 (1 spare)"),
        (5, 0, None, "groups 5"),
    ],
)
def test_groups_are_compared_with_the_work(
    num_training: int, max_groups: int, num_expected: int | None, text: str
) -> None:
    assert format_groups(num_training, max_groups, num_expected) == text


def test_each_host_is_named_once_and_a_long_list_is_shortened() -> None:
    assert format_hosts(["b", "a", "b"]) == "on a, b"
    assert format_hosts("abcde") == "on a, b, c and 2 more"
    assert format_hosts(["a", ""]) == format_hosts([]) == ""
