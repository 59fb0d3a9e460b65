"""Recovery effects performed for real: transfers of states and missed updates, without a lighthouse."""

import json
import time
from pathlib import Path
from typing import Any

import pytest
from tiny_runs import digests_of, events_of

from outlast.core.replication.protocol.decisions import Heal, Replay
from outlast.core.replication.protocol.replica import Replica
from outlast.core.replication.transfer.server import Payload, pack
from tests.unit.core.replication.healing.test_recovery import donor, started_trainer


@pytest.mark.parametrize("optimizer", ["AdamW", "Muon"])
def test_replayed_updates_give_a_bitwise_identical_state(
    tmp_path: Path, optimizer: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The state of step 2 is copied during step 3, and its recipient is three updates behind by then."""

    def slow_pack(name: str, *args: Any) -> Payload:
        time.sleep(0.3 if name else 0.0)
        return pack(name, *args)

    monkeypatch.setattr("outlast.core.replication.transfer.snapshot_cache.pack", slow_pack)
    source, recipient = (started_trainer(tmp_path / name, optimizer={"name": optimizer}) for name in "ab")
    source.train_to(2)
    source.coordinator.behind = ("g1:b",)
    source.train_to(5)
    window = {int(s): h for s, h in source._outlast_engine.metadata()["window"].items()}
    source_metadata = source._outlast_engine.metadata()
    source.train_to(6)

    class HealingMember(Replica):
        def run(self):
            for action in (
                Heal(donor(source), 2, window[2], False, ""),
                Replay(donor(source), 5, window[5], False, ""),
            ):
                self.protocol.heal = action
                yield from self.heal(action)

    recipient.coordinator.build_member = lambda protocol: HealingMember(protocol, 60.0)
    for step in range(2, 5):  # the sixth update is cached only when the trainer asks for its next step
        missed = next(recipient.plans)
        assert missed.is_replay and (recipient.step, recipient._outlast_engine.digest()) == (
            step,
            digests_of(source.config)[step],
        )
        recipient.run_step(missed)
    assert next(recipient.plans, None) is None
    assert (recipient.step, recipient._outlast_engine.digest()) == (5, digests_of(source.config)[5])
    assert json.dumps({**recipient._outlast_engine.metadata(), "window": 0}) == json.dumps(
        {**source_metadata, "window": 0}
    )
    assert [e["step"] for e in events_of(recipient.config, "commit")] == [], "a replayed step emits no commit event"
    assert [e["step"] for e in events_of(source.config, "commit") if e["skipped"]] == [4]
