"""The copy of the leader's state, between threads."""

import random

import pytest
import torch
from in_process_groups import ThreadWorld

from outlast.core.checkpoint.host_buffer import HostBuffer, shard_bytes
from outlast.core.gradients.exchange.microbatch_stats import IncompleteStepError
from outlast.core.replication.healing import leader_copy

CPU = torch.device("cpu")


def state_of(kind):
    values = torch.randn(60, generator=torch.Generator().manual_seed(kind)) * 50
    tensors = [values[:7] > 0, values[:15].view(3, 5).t().bfloat16(), values[0].double(), values[:0], values.int()]
    return {str(i): t for i, t in enumerate(tensors)}


@pytest.mark.parametrize("seed", range(20))
def test_each_group_ends_with_the_leaders_state_and_sends_at_most_one_copy(seed, monkeypatch):
    rng = random.Random(seed)
    kinds = [rng.randrange(3) for _ in range(rng.randint(2, 6))]
    leader = rng.randrange(len(kinds))
    monkeypatch.setattr(leader_copy, "CHUNK_BYTES", rng.choice([17, 100, 1000]))

    def receive(peers):
        own = state_of(kinds[peers.rank])
        found, received = leader_copy.receive_leader_state(
            peers, leader, own, kinds[peers.rank], "", HostBuffer(CPU), CPU
        )
        torch.testing.assert_close(own, state_of(kinds[peers.rank]), rtol=0, atol=0)
        torch.testing.assert_close(received or own, state_of(kinds[leader]), rtol=0, atol=0)
        assert found == kinds[leader]
        return peers.sent_bytes

    for kind, sent in zip(kinds, ThreadWorld(len(kinds)).run(receive), strict=True):
        assert sent <= shard_bytes(state_of(kind)) * (len(set(kinds)) > 1)


def test_states_with_different_shapes_are_not_copied():
    def receive(peers):
        leader_copy.receive_leader_state(
            peers, 0, {"w": torch.ones(2 + peers.rank)}, peers.rank, "", HostBuffer(CPU), CPU
        )

    with pytest.raises(IncompleteStepError):
        ThreadWorld(2).run(receive)
