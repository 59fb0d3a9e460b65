"""The lead stays where it is, and moves only to a group that has what the main process had."""

from dataclasses import replace

import pytest

from outlast.core.events.rollback_log import Rollback
from outlast.core.replication.protocol.decisions import Attempt, AwaitLeader, Finish, Reload, Replay, Verify
from outlast.core.replication.protocol.member_info import OUT_OF_REACH
from tests.unit.core.replication.protocol.test_protocol import STEPS, decide_all, make_member

A, B, C = "g0:a", "g1:b", "g2:c"


def leaders(decisions) -> set[str]:
    return {each.leader for each in decisions.values() if isinstance(each, Attempt)}


def test_a_group_with_a_lower_number_does_not_take_the_lead():
    assert leaders(decide_all([make_member(A, 3), make_member(B, 3, leads=True)])) == {B}


def test_the_leader_also_leads_the_end():
    decisions = decide_all([make_member(A, STEPS), make_member(B, STEPS, leads=True)])
    assert [(each.is_leader, each.active) for each in decisions.values()] == [(False, (B, A)), (True, (B, A))]


def test_a_leader_whose_all_reduce_has_failed_replays_that_step_as_the_leader():
    decisions = decide_all([make_member(A, 3, cached_from=3, lacks="best"), make_member(B, 2, leads=True)])
    assert leaders(decisions) == {B} and not decisions[A].exchange
    assert isinstance(decisions[B], Replay) and decisions[B].leads and not decisions[B].away


def test_a_leader_that_has_been_replaced_returns_as_a_follower():
    decisions = decide_all([make_member(A, 2, leads=True), make_member(B, 3, cached_from=3, leads=True)])
    assert leaders(decisions) == {B} and not decisions[A].leads


def test_the_peers_of_a_stopping_leader_ask_again_before_they_choose_another():
    decisions = decide_all([make_member(A, 3, leads=True, stopping=True), make_member(B, 3)])
    assert isinstance(decisions[A], Finish) and decisions[B] == Verify(is_leader_leaving=True)


def test_a_group_that_has_loaded_the_leaders_checkpoint_succeeds_it():
    members = [make_member(A, 3, is_informed=True, lacks="best"), make_member(B, 3, is_informed=True, untried=True)]
    assert leaders(decide_all(members)) == {B}


def test_a_group_that_has_just_healed_does_not_hide_what_is_lacking():
    decisions = decide_all([make_member(A, 3, untried=True), make_member(B, 3, lacks="best")])
    assert all(isinstance(each, AwaitLeader) for each in decisions.values())


def lacking(**fields):
    follower = make_member(B, 5, is_informed=True, lacks="best", step_us=10**6, **fields)
    return decide_all([follower, replace(follower, name=C, complete_step=OUT_OF_REACH)], max_rollback_s=3)


def test_followers_wait_for_a_leader_that_has_something_alone():
    assert all(isinstance(each, AwaitLeader) for each in lacking(complete_step=4).values())


def test_a_leader_that_is_lost_before_its_report_takes_the_run_back_to_a_checkpoint():
    follower = make_member(B, 5, unreported="best", complete_step=4, has_waited=True)
    (decision,) = decide_all([follower]).values()
    assert isinstance(decision, Reload) and (decision.step, decision.lacks) == (4, "best")
    assert leaders(decide_all([make_member(A, 5, leads=True, is_informed=True), follower])) == {A}


def test_the_checkpoint_of_the_current_step_ends_the_wait_and_discards_nothing():
    assert set(lacking(complete_step=5).values()) == {Reload(5, "best")}


def test_after_the_wait_all_return_to_the_newest_complete_checkpoint_and_keep_their_files():
    (decision,) = set(lacking(complete_step=2, has_waited=True).values())
    assert (decision.step, decision.lacks) == (2, "best") and not Rollback(decision.key, 2).discards_outputs


@pytest.mark.parametrize(
    "fields", [{"complete_step": 1}, {"complete_step": OUT_OF_REACH}, {"complete_step": 3, "changed_at": 4}]
)
def test_the_run_goes_on_if_no_complete_checkpoint_is_within_reach(fields):
    assert leaders(lacking(has_waited=True, **fields)) == {B}
