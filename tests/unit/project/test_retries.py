"""A real mismatch of results is recognized, so that it is never retried."""

import json
from pathlib import Path

import pytest
from retries import compares_results, has_inconsistent_run
from runs import same_bits
from tiny_runs import tiny_config, trained

from outlast.audit import audit
from outlast.core.events import read_events


def test_a_real_mismatch_is_recognized(tmp_path: Path) -> None:
    one, other = tmp_path / "one", tmp_path / "other"
    trained(tiny_config(one, training={"steps": 2}))
    trained(tiny_config(other, training={"steps": 2, "seed": 1}))
    with pytest.raises(AssertionError) as failure:
        same_bits(one, audit(read_events(other)))
    assert compares_results(failure.value)

    assert not has_inconsistent_run(tmp_path)
    digest = next(event for event in read_events(one) if event["kind"] == "digest")
    (one / "events" / "g1.peer.jsonl").write_text(json.dumps(digest | {"group": 1, "sha256": "0" * 64}) + "\n")
    assert has_inconsistent_run(tmp_path)


def test_the_hosts_of_one_run_are_audited_together(tmp_path: Path) -> None:
    first, second = tmp_path / "first", tmp_path / "second"
    trained(tiny_config(first, training={"steps": 3}))
    (log,) = first.glob("events/g*.jsonl")
    lines = log.read_text().splitlines(keepends=True)
    split = next(i for i, line in enumerate(lines) if json.loads(line)["kind"] == "commit") + 1
    (second / "events").mkdir(parents=True)
    (second / "events" / log.name).write_text("".join(lines[:1] + lines[split:]))
    log.write_text("".join(lines[:split]))
    assert has_inconsistent_run(tmp_path)  # nothing says that another directory has the first step

    for run_dir in (first, second):
        (run_dir / "run_id").write_text("0123456789abcdef\n")
    assert not has_inconsistent_run(tmp_path)

    digest = next(event for event in read_events(second) if event["kind"] == "digest")
    (second / "events" / "g1.peer.jsonl").write_text(json.dumps(digest | {"group": 1, "sha256": "0" * 64}) + "\n")
    assert has_inconsistent_run(tmp_path)
