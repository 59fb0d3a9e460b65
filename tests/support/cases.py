"""The cases of a parametrized test that only `--release` or `--full` runs, and the pytest plugin for these options.

A test's directory and the marker `essential` decide which checks run it. The functions here only add seeds and
variations to a test that runs anyway. Only the marker `only_in_full` leaves a test to the nightly check alone.
"""

import pytest

_is_release = False
_is_full = False


def in_release[T](*cases: T) -> list[T]:
    """Return the cases with `--release` or `--full`, and otherwise an empty list."""
    return list(cases) if _is_release else []


def in_full[T](*cases: T) -> list[T]:
    """Return the cases with `--full`, and otherwise an empty list."""
    return list(cases) if _is_full else []


def by_check[T](default: T, *, release: T | None = None, full: T | None = None) -> T:
    """Return the value for the running check, such as a number of seeds or a list of cases.

    Args:
        default: The value without an option.
        release: The value with `--release`. Defaults to `default`.
        full: The value with `--full`. Defaults to that with `--release`.
    """
    if _is_full and full is not None:
        return full
    if _is_release and release is not None:
        return release
    return default


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--release", action="store_true", help="add the cases that scripts/check --release runs")
    parser.addoption("--full", action="store_true", help="run all seeds and cases, and let Hypothesis draw new ones")


def pytest_configure(config: pytest.Config) -> None:
    global _is_release, _is_full
    _is_full = config.option.full
    _is_release = config.option.release or _is_full


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if item.get_closest_marker("only_in_full") and not _is_full:
            item.add_marker(pytest.mark.skip("runs only with --full"))
