"""The audit detects and describes every kind of violation in a run's events."""

import math
from collections.abc import Callable

import pytest
from fake_run import Event, killed_rounds, killed_run
from hypothesis import given, settings
from hypothesis import strategies as st

from outlast.audit import audit, incident_table
from outlast.core.events import from_ranges, to_ranges


@settings(max_examples=100, deadline=None)
@given(st.data())
def test_any_altered_field_is_detected(data: st.DataObject) -> None:
    events = killed_run()
    checked_fields = {
        "commit": ["step", "loss", "lr", "grad_norm", "tokens", "samples", "units", "skipped", "key", "by", "lineage"],
        "unit": ["step", "unit", "samples"],
        "digest": ["sha256"],
    }
    event = data.draw(st.sampled_from([e for e in events if e["kind"] in checked_fields]))
    field = data.draw(st.sampled_from(checked_fields[event["kind"]]))
    old = event[field]
    if field == "by":
        event[field] = {name: to_ranges(from_ranges(units) - {0}) for name, units in old.items()}
    elif field == "samples":
        event[field] = [old[0] + data.draw(st.sampled_from([-4, 4])), old[1]]
    else:
        event[field] = old + 1 if isinstance(old, int | float) else f"{old}x"
    if field == "key":  # a separate attempt is allowed, and reported
        assert audit(events).twice_committed == (event["step"],)
    else:
        assert audit(events).broken


@pytest.mark.parametrize("run", [killed_run, killed_rounds])
@settings(max_examples=100, deadline=None)
@given(data=st.data())
def test_malformed_events_never_raise(run: Callable[[], list[Event]], data: st.DataObject) -> None:
    events = run()
    for _ in range(3):
        event = data.draw(st.sampled_from(events))
        field = data.draw(st.sampled_from(sorted(event.keys() - {"kind"})))
        bad_values = [None, -1, 10**30, 10**400, math.inf, math.nan, "", "x", [], [1], {}, {"x": 1}, {"x": "1"}, True]
        if data.draw(st.booleans()):
            del event[field]
        else:
            event[field] = data.draw(st.sampled_from(bad_values))
    incident_table(audit(events))
