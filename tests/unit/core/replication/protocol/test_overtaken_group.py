"""A group that is paused while it waits for a quorum, and continues after its peers have checkpointed and exited."""

from contextlib import suppress

import pytest

from outlast.core.replication.protocol import effects
from outlast.core.replication.protocol.member_info import ProtocolRules
from outlast.core.replication.protocol.replica import Replica
from outlast.core.replication.protocol.state_machine import StepStateMachine
from outlast.errors import StorageError

STEPS = 9


def run_overtaken_group(peers_step: int) -> Replica:
    """Run a former leader until it exits. During its first quorum request, its peers checkpoint `peers_step`."""
    rules = ProtocolRules(
        "g1:b", num_microbatches=4, steps=STEPS, num_groups=1, min_groups=1, reproducible=True, fingerprint={}
    )
    replica = Replica(StepStateMachine(rules, 0), patience_s=1.0)
    replica.is_leader = True
    generator, result, saved_step = replica.run(), None, 0
    with suppress(StopIteration):
        while True:
            match generator.send(result):
                case effects.RequestQuorum(request):
                    saved_step = peers_step
                    result = effects.QuorumResult("1.2.3", [request])
                case effects.PollStatus():
                    result = effects.Status(0.0, done=saved_step == STEPS)
                case effects.ScanCheckpoints():
                    result = effects.CheckpointScan(saved_step, in_progress=False)
                case effects.Compute():
                    pytest.fail("the group trains a step that its peers have committed")
                case _:
                    result = None
    return replica


def test_an_overtaken_group_restarts_from_the_checkpoint_of_an_unfinished_run() -> None:
    with pytest.raises(StorageError, match="the checkpoint of step 5 is newer"):
        run_overtaken_group(peers_step=5)


def test_an_overtaken_group_exits_without_an_error_or_a_checkpoint_if_the_run_is_finished() -> None:
    replica = run_overtaken_group(peers_step=STEPS)
    assert not replica.writes_checkpoints
