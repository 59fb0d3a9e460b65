"""The protocol state that is stored with the weights."""

import json

from outlast.core.events.suspect_steps import ANY_HOST
from outlast.core.replication.protocol.history import ROOT_LINEAGE, History
from outlast.core.replication.protocol.member_info import ProtocolRules
from outlast.core.replication.protocol.state_machine import StepStateMachine

RULES = ProtocolRules("g0:a", 4, 100, 2, 1, True, {})


def test_stored_metadata_survives_a_load_and_a_save() -> None:
    stored = {"window": {"6": "f", "7": "g"}, "sound": {"a": 5}, "barred": {"b": 2}, "unchecked": {"a": [1, 7]}}
    stored |= {"step_us": 9}
    history = History.from_metadata(stored, 7)
    protocol = StepStateMachine(RULES, 7, dict(history.window))
    protocol.load_history(history)
    saved = json.loads(json.dumps(protocol.history.metadata()))
    assert list(saved) == [*stored, "trusted", "retained"] and {key: saved[key] for key in stored} == stored


def test_the_history_of_a_run_without_peers_begins_at_its_checkpoint() -> None:
    history = History.from_metadata({}, 7)
    assert history.window == {7: ROOT_LINEAGE} and history.unchecked == {ANY_HOST: (1, 7)}


def test_a_peers_state_does_not_erase_the_rollbacks_that_were_loaded_before() -> None:
    protocol = StepStateMachine(RULES)
    protocol.load_history(History(rollbacks={"a": 1}, verified_steps={"x": 1}), logged={"b": 2})
    protocol.load_history(History(rollbacks={"c": 3}))
    assert protocol.rollbacks == {"a": 1, "b": 2, "c": 3} and not protocol.verified_steps
