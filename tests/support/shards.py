"""A pytest plugin for `--shard I/N`, which divides the selected tests between several machines."""

from argparse import ArgumentTypeError

import pytest


def parse_shard(text: str) -> slice:
    index, _, count = text.partition("/")
    if not (index.isdecimal() and count.isdecimal() and 1 <= int(index) <= int(count)):
        raise ArgumentTypeError(f"found {text!r}, expected I/N with I from 1 to N")
    return slice(int(index) - 1, None, int(count))


def pytest_addoption(parser: pytest.Parser) -> None:
    text = "run every Nth selected test, starting with the Ith"
    parser.addoption("--shard", type=parse_shard, default=slice(None), metavar="I/N", help=text)


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Take the shard after pytest has applied `-k` and `-m`."""
    items[:] = items[config.option.shard]
