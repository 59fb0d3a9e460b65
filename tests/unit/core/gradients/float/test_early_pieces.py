"""Pieces that leave while the next ones are computed change no bit, and travel only once."""

import random
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest
from cases import by_check
from fake_network import FakeNetwork

from outlast.core.gradients.exchange.microbatch_stats import IncompleteStepError
from outlast.core.replication.protocol.planning import plan_transfers
from tests.unit.core.gradients.float.test_pieces import PieceGroup, dense, draw_options
from tests.unit.core.gradients.float.test_shares import MICROBATCHES, alone, attempt, bits, small_chunks  # noqa: F401
from tests.unit.core.replication.protocol.division.test_splitting import OVERLAPS
from tests.unit.core.replication.protocol.test_protocol import make_rules
from tests.unit.core.replication.protocol.test_terms import first_plan, member


def transfers_for(shares, microbatches):
    """Return the protocol's transfers, given each group's microbatches."""
    members = [member(i, shares, split=OVERLAPS) for i in range(len(microbatches))]
    assignment = {m.name: frozenset(own) for m, own in zip(members, microbatches, strict=True)}
    plan = replace(first_plan(members, shares), assignment=assignment, is_split=True)
    return plan_transfers(
        plan, members, replace(make_rules(members[0].name), num_microbatches=MICROBATCHES).with_shares(shares, False)
    )


def first_attempt(groups, microbatches, network, transfers):
    def run(rank):
        exchange = network.exchange_of(rank)
        groups[rank].sums.send_pieces_early(exchange, transfers)
        return groups[rank].attempt(exchange, [*microbatches[rank]], network.leave, overlaps=False)

    with ThreadPoolExecutor(len(groups)) as pool:
        return list(pool.map(run, range(len(groups))))


@pytest.mark.parametrize("codec", ["", "bf16", "int8"])
@pytest.mark.parametrize("seed", range(by_check(2, release=12, full=100)))
def test_early_pieces_and_a_failure_among_them_change_no_bit(seed, codec):
    rng = random.Random(seed)
    terms = rng.choice([1, 2, 4, 6])
    options = draw_options(rng, codec)
    expected, gradients = alone(terms, **options)
    groups = [PieceGroup(terms, **options) for _ in range(rng.randint(2, 4))]
    microbatches = [[] for _ in groups]
    own = microbatches[0]
    for number in range(MICROBATCHES):
        own = rng.choice([own, rng.choice(microbatches)])
        own.append(number)
    fails = seed % 3 == 1
    network = FakeNetwork(len(groups), fails_at=3 if fails else -1)
    results = first_attempt(groups, microbatches, network, transfers_for(groups[0].sums.shares, microbatches))
    if fails:
        lost = groups.pop().held
        results = attempt(groups, lost, rng)
    for group, totals in zip(groups, results, strict=True):
        assert totals.hash == expected.hash
        assert bits(group.gradients(totals)) == bits(gradients)


def test_all_pieces_but_the_last_have_left_when_that_is_computed_and_none_is_sent_again():
    def sent_bytes(is_early):
        """Return what the second group has sent when each of its microbatches begins, and at the end."""
        network, progress = FakeNetwork(2), []

        def record():
            progress.append(sum(t.nbytes for (_, sender, _), t in network.sent.copy().items() if sender == 1))

        def body(model, number):
            record()
            return dense(model, number)

        groups, microbatches = [PieceGroup(1, dense), PieceGroup(1, body)], [range(8), range(8, MICROBATCHES)]
        first_attempt(groups, microbatches, network, transfers_for(groups[0].sums.shares, microbatches) * is_early)
        record()
        return progress

    *early, total = sent_bytes(is_early=True)
    half = sum(p.nbytes for p in PieceGroup(1).model.parameters()) / 2
    assert early == pytest.approx([0, half, 2 * half, 3 * half], rel=0.01)
    assert sent_bytes(is_early=False) == [0, 0, 0, 0, total]


def test_a_term_that_is_added_to_another_after_it_has_left_fails_the_attempt():
    group, exchange = PieceGroup(6, dense), FakeNetwork(2).exchange_of(1)
    group.sums.send_pieces_early(exchange, [{1: range(2)}])
    group.compute(range(6))
    with pytest.raises(IncompleteStepError, match="pieces differ"):
        group.sums.settle(exchange)


def test_a_group_that_has_left_an_attempt_can_compute_a_phase_alone():
    """It does so if it has fallen behind, and begins no further attempt at that step."""
    group = PieceGroup(1, dense)
    group.sums.send_pieces_early(FakeNetwork(2).exchange_of(1), [{1: range(10, 11)}])
    group.compute([10, 11])
    group.sums.reduction.abort()
    group.sums.clear()
    expected, _ = alone(1, body=dense)
    assert group.attempt(None, [*range(MICROBATCHES)]).hash == expected.hash
