"""A pytest plugin for the `variations` marker, and for `--shard I/N`, which divides the tests among invocations."""

from argparse import ArgumentTypeError
from collections.abc import Iterator

import pytest


def parse_shard(text: str) -> slice:
    index, _, count = text.partition("/")
    if not (index.isdecimal() and count.isdecimal() and 1 <= int(index) <= int(count)):
        raise ArgumentTypeError(f"found {text!r}, expected I/N with I from 1 to N")
    return slice(int(index) - 1, None, int(count))


def pytest_addoption(parser: pytest.Parser) -> None:
    text = "run every Nth selected test, starting with the Ith"
    parser.addoption("--shard", type=parse_shard, default=slice(None), metavar="I/N", help=text)


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Function]) -> Iterator[None]:
    """Add the `full` markers before pytest selects by them, and take the shard afterwards."""
    first_cases = {}
    for item in items:
        is_candidate = item.get_closest_marker("variations") and not item.get_closest_marker("full")
        if is_candidate and first_cases.setdefault(item.function, item) is not item:
            item.add_marker("full")
    yield
    items[:] = items[config.option.shard]
