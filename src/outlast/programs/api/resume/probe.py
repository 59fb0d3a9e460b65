"""Computes the *probe*: an additional microbatch whose loss shows whether a semi-synchronous resume is complete.

A synchronous resume is verified by comparing its first step's losses with those recorded after the checkpoint. That
can't work in semi-synchronous training, where a group's weights and microbatches depend on which peers are present.

So the first step after a checkpoint begins with a microbatch that depends on neither. Its number follows from the step,
it is computed with the outer weights, which all groups share, and its gradient is discarded. The group that has written
the checkpoint records the loss. A group that resumes computes the same probe, and another loss means that the
checkpoint lacks some of the program's state. `round_verification.py` stores and compares the losses.

Only the script can compute a microbatch, so the functions here are generators that yield it to the script's loop.
"""

from collections.abc import Generator, Iterator
from typing import TYPE_CHECKING, cast

from outlast.programs.api.microbatches.microbatch_runner import MicrobatchRunner
from outlast.programs.api.resume.resume_verification import is_close
from outlast.programs.api.resume.round_verification import RoundVerifier
from outlast.programs.api.state.workload import CustomLoop
from outlast.programs.api.step import Microbatch, Step
from outlast.utils.patching import assigned

if TYPE_CHECKING:
    from outlast.core.semisync.strategy import SemiSync


def compute_probe(loop: CustomLoop, runner: MicrobatchRunner, step: Step) -> Iterator[Microbatch]:
    """Yield the probe if a step needs one, and then record or verify its loss. All ranks call this together.

    Raises:
        UserError: The loss differs from the recorded one for no known reason.
    """
    verifier = loop.verifier
    if not isinstance(verifier, RoundVerifier) or not verifier.needs_probe:
        return
    engine = loop.engine
    sync = cast("SemiSync", engine.sync)
    if _is_past_last_step(sync, step):
        return
    recorded_loss = verifier.expected_loss
    if recorded_loss is None and engine.ranks.any(_may_affect_training(loop, runner)):
        return

    number = (step - 1) * loop.microbatches  # the step's first microbatch, which always has a batch
    with (
        engine.coordinator.watching_microbatch(),
        sync.outer.restored_in_model() as has_own_weights,
        assigned(loop, "is_probing", True),
    ):
        yield from runner.check_before_repeat(number)
        loss = yield from _compute_loss(runner, number)
        if engine.ranks.first(_differs_from_record(loss, recorded_loss)):
            yield from _check_determinism(loop, runner, number, loss)
    engine.reproducibility.share_nondeterminism()  # which disables the verifier, if any rank has found some
    if verifier.is_enabled and loss is not None:
        verifier.on_probe(loss, runner.trial_batch, step.is_extra, engine.ranks.any(has_own_weights))


def _is_past_last_step(sync: "SemiSync", step: Step) -> bool:
    """Return whether the run or a framework's loop has ended, so that at most extra steps are left."""
    assert sync.clock
    return sync.work.done or step <= sync.clock.step


def _may_affect_training(loop: CustomLoop, runner: MicrobatchRunner) -> bool:
    """Return whether an additional microbatch might change later ones, as it would by advancing an iterator."""
    if runner.check is True:  # the check of the first microbatch finds such changes, which are then undone or rejected
        return False
    has_observed_enough = loop.tracker.num_commits >= 2
    return not has_observed_enough or bool(loop.microbatch_effects.accumulated)


def _compute_loss(runner: MicrobatchRunner, number: int) -> Generator[Microbatch, None, float | None]:
    """Compute a microbatch without accumulating it. Return its mean loss, or None if it has no targets."""
    loss_sum, num_targets, _ = yield from runner.trial(slot=0, number=number, before=None)
    return loss_sum / num_targets if num_targets else None


def _differs_from_record(loss: float | None, recorded_loss: str | None) -> bool:
    """Return whether both losses exist, and differ. The recorded one is given as its `repr`."""
    if loss is None or recorded_loss is None:
        return False
    return not is_close(recorded_loss, repr(loss))


def _check_determinism(
    loop: CustomLoop, runner: MicrobatchRunner, number: int, loss: float | None
) -> Iterator[Microbatch]:
    """Compute the probe again. If its loss varies even now, blame nondeterminism instead of the checkpoint."""
    second_loss = yield from _compute_loss(runner, number)
    if repr(second_loss) != repr(loss):  # by repr, so that NaN equals NaN
        loop.engine.reproducibility.suspect_nondeterminism(f"microbatch {number} has another loss each time")
