"""Computes the additional microbatch by which a semi-synchronous resume is verified; see `round_verification.py`."""

from collections.abc import Generator, Iterator
from typing import TYPE_CHECKING, cast

from outlast.api.microbatch_runner import MicrobatchRunner
from outlast.api.resume_verification import is_close
from outlast.api.round_verification import RoundVerifier
from outlast.api.step import Microbatch, Step
from outlast.api.workload import CustomLoop
from outlast.utils.patching import assigned

if TYPE_CHECKING:
    from outlast.semisync.strategy import SemiSync


def compute_probe(loop: CustomLoop, runner: MicrobatchRunner, step: Step) -> Iterator[Microbatch]:
    """Yield the probe if a step needs one, and then record or verify its loss. All ranks call this together.

    Raises:
        UserError: The loss differs from the recorded one for no known reason.
    """
    engine, verifier = loop.engine, loop.verifier
    if not (isinstance(verifier, RoundVerifier) and verifier.needs_probe):
        return
    sync = cast("SemiSync", engine.sync)
    assert sync.clock
    if sync.work.done or step <= sync.clock.step:  # a framework's loop has ended, and only extra steps are left
        return
    if not verifier.expected and engine.ranks.any(not _is_repeatable(loop, runner)):
        return

    number = (step - 1) * loop.microbatches  # the step's first, which always has a batch
    expected = verifier.expected["losses"][0] if verifier.expected else None
    with (
        engine.coordinator.watching_microbatch(),
        sync.outer.restored_in_model() as has_own_weights,
        assigned(loop, "is_probing", True),
    ):
        yield from runner.check_before_repeat(number)
        loss = yield from _mean_loss(runner, number)
        is_unexpected = expected is not None and loss is not None and not is_close(expected, repr(loss))
        if engine.ranks.first(is_unexpected) and repr(loss) != repr((yield from _mean_loss(runner, number))):
            engine.reproducibility.suspect_nondeterminism(f"microbatch {number} has another loss each time")
    engine.reproducibility.share_nondeterminism()
    if verifier.is_enabled and loss is not None:
        verifier.on_probe(loss, runner.trial_batch, step.is_extra, engine.ranks.any(has_own_weights))


def _is_repeatable(loop: CustomLoop, runner: MicrobatchRunner) -> bool:
    """Return whether microbatches are known not to affect later ones, as one that advances an iterator would."""
    return runner.check is True or (loop.tracker.num_commits >= 2 and not loop.microbatch_effects.accumulated)


def _mean_loss(runner: MicrobatchRunner, number: int) -> Generator[Microbatch, None, float | None]:
    """Compute a microbatch without accumulating it. Return its mean loss, or None if it has no targets."""
    loss, weight, _ = yield from runner.trial(0, number, None)
    return loss / weight if weight else None
