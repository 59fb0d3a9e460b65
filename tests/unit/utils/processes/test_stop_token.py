"""The deadline of a stop, with and without the extra time that `outlast stop` gives."""

import time

import pytest

from outlast.utils.processes.stop_token import EXTRA_GRACE_S, StopToken


@pytest.mark.parametrize("calls", [("extend", "request"), ("request", "extend")])
def test_an_extension_lasts_until_another_request(monkeypatch: pytest.MonkeyPatch, calls: tuple[str, str]) -> None:
    token = StopToken(grace_s=20.0)
    monkeypatch.setattr(time, "monotonic", lambda: 0.0)
    for call in calls:
        getattr(token, call)()
    assert token.deadline == 20.0 + EXTRA_GRACE_S and not token.must_abandon_step()
    monkeypatch.setattr(time, "monotonic", lambda: 100.0)
    assert token.must_abandon_step() and not token.is_expired()
    token.request()
    token.extend()
    assert token.deadline == 120.0
