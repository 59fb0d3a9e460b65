"""A pytest plugin for the markers `variations` and `release`, and for `--shard I/N`, which divides the tests."""

from argparse import ArgumentTypeError
from collections import defaultdict
from collections.abc import Iterator
from fnmatch import fnmatchcase
from pathlib import Path

import pytest

RELEASE_LIST = "tests/release.txt"
STALE_LINES = pytest.StashKey[list[str]]()
"""The lines of the release list that select no test."""


def parse_shard(text: str) -> slice:
    index, _, count = text.partition("/")
    if not (index.isdecimal() and count.isdecimal() and 1 <= int(index) <= int(count)):
        raise ArgumentTypeError(f"found {text!r}, expected I/N with I from 1 to N")
    return slice(int(index) - 1, None, int(count))


def pytest_addoption(parser: pytest.Parser) -> None:
    text = "run every Nth selected test, starting with the Ith"
    parser.addoption("--shard", type=parse_shard, default=slice(None), metavar="I/N", help=text)


def is_selected(name: str, pattern: str) -> bool:
    """Return whether a pattern is empty, or matches a test's name with or without its case."""
    pattern = pattern.replace("[", "[[]") or "*"
    return fnmatchcase(name, pattern) or fnmatchcase(name.partition("[")[0], pattern)


def mark_release(config: pytest.Config, items: list[pytest.Function]) -> list[str]:
    """Mark the tests in the release list. Return its stale lines, as far as the collected files show them."""
    file = config.rootpath / RELEASE_LIST
    lines = [line for line in file.read_text().splitlines() if line and line[0] != "#"] if file.exists() else []
    by_path = defaultdict[Path, list[pytest.Function]](list)
    for item in items:
        by_path[item.path].append(item)
    has_whole_files = not any("::" in arg for arg in config.args)
    stale = []
    for line in lines:
        name, _, pattern = line.partition("::")
        path = file.parent / name
        selected = [item for item in by_path[path] if is_selected(item.name, pattern)]
        for item in selected:
            item.add_marker("release")
        if not path.is_file() or (has_whole_files and by_path[path] and not selected):
            stale.append(line)
    return stale


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Function]) -> Iterator[None]:
    """Add the markers before pytest selects by them, and take the shard afterwards."""
    first_cases = {}
    for item in items:
        is_candidate = item.get_closest_marker("variations") and not item.get_closest_marker("full")
        if is_candidate and first_cases.setdefault(item.function, item) is not item:
            item.add_marker("full")
    config.stash[STALE_LINES] = mark_release(config, items)
    yield
    items[:] = items[config.option.shard]
