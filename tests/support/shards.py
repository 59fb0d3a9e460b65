"""A pytest plugin: `--shard I/N` divides the selected tests among several invocations or hosts."""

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
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Function]) -> None:
    items[:] = items[config.option.shard]
