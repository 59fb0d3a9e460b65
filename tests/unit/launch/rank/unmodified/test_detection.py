"""The launcher leaves a script alone because of what it has imported, whatever its source mentions."""

import gc
import sys
import weakref
from types import SimpleNamespace

import pytest
import torch

from outlast.config.context.launch_context import launch_context
from outlast.launch.rank.unmodified import detection


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("import outlast as o", True),
        ("import outlast; outlast.shards", False),
        ("from outlast import run", True),
        ("from outlast.errors import UserError", False),
        ("if False: import outlast; outlast.run()", False),
    ],
)
def test_only_an_import_that_has_run_counts(monkeypatch: pytest.MonkeyPatch, line: str, expected: bool) -> None:
    monkeypatch.setattr("outlast._used", set())
    monkeypatch.setattr(launch_context, "has_begun", False)
    isolated = SimpleNamespace(modules={}, _current_frames=lambda: {0: sys._getframe(1)})  # without other tests
    monkeypatch.setattr(detection, "sys", isolated)
    for source in (f"{line}\nfound = check()", f"def main():\n  {line}\n  return check()\nfound = main()"):
        exec(source, scope := {"check": detection.imports_outlast})
        assert scope["found"] is expected


def test_a_callers_variables_are_freed_when_it_returns(monkeypatch: pytest.MonkeyPatch) -> None:
    def main() -> weakref.ref:
        tensor = torch.zeros(1)
        detection.imports_outlast()
        return weakref.ref(tensor)

    monkeypatch.setattr(launch_context, "has_begun", False)
    gc.disable()
    try:
        assert main()() is None
    finally:
        gc.enable()
