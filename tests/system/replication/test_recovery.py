"""Recovery effects performed for real: transfers of states and missed updates, without a lighthouse."""

import json
import time
from pathlib import Path
from typing import Any

import pytest
from tiny_runs import digests_of, events_of

from outlast.engine.step_plan import StepPlan
from outlast.replication.protocol import effects
from outlast.replication.transfer.server import Payload, pack
from tests.unit.replication.test_recovery import donor, started_trainer


@pytest.mark.parametrize("optimizer", ["AdamW", "Muon"])
def test_replayed_updates_give_a_bitwise_identical_state(
    tmp_path: Path, optimizer: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The state of step 2 is copied during step 3, and its recipient is three updates behind by then."""

    def slow_pack(name: str, *args: Any) -> Payload:
        time.sleep(0.3 if name else 0.0)
        return pack(name, *args)

    monkeypatch.setattr("outlast.replication.transfer.snapshot_cache.pack", slow_pack)
    source, recipient = (started_trainer(tmp_path / name, optimizer={"name": optimizer}) for name in "ab")
    source.train_to(2)
    source.coordinator.behind = ("g1:b",)
    source.train_to(5)
    window = {int(s): h for s, h in source.save_facts()["window"].items()}
    source_metadata = source.save_facts()
    source.train_to(6)
    coordinator = recipient.coordinator
    fetched = coordinator.recovery.heal(effects.FetchState(donor(source), 2, window[2]))
    assert isinstance(fetched, effects.FetchResult), fetched
    assert (recipient.step, recipient.digest()) == (2, digests_of(source.config)[2])
    for step in range(2, 5):  # the sixth update is cached only when the trainer asks for its next step
        fetched = coordinator.perform(effects.FetchUpdate(donor(source), step, window[step]))
        assert isinstance(fetched, effects.FetchResult), fetched
        coordinator.effect = effects.ApplyUpdate(fetched.window[step + 1])
        missed = StepPlan(coordinator.tasks)
        recipient.run_step(missed)
        coordinator.after_update(missed)
        assert (recipient.step, recipient.digest()) == (step + 1, digests_of(source.config)[step + 1])
    assert json.dumps({**recipient.save_facts(), "window": 0}) == json.dumps({**source_metadata, "window": 0})
    assert [e["step"] for e in events_of(recipient.config, "commit")] == [], "a replayed step emits no commit event"
    assert [e["step"] for e in events_of(source.config, "commit") if e["skipped"]] == [4]
