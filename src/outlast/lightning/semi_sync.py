"""What semi-synchronous training requires of a `fit`, and which weights its validations and checkpoints see."""

from contextlib import ExitStack, nullcontext
from typing import Any

from outlast.errors import ConfigError
from outlast.lightning.data.batch_reader import BatchReader
from outlast.programs.api.state.shared_weights import SharedWeights
from outlast.utils.patching import replaced


def check_semi_sync(trainer: Any, reader: BatchReader) -> None:
    """Reject what semi-synchronous groups can't do, because each needs its own batches from anywhere in the data."""
    if reader.is_streamed:
        raise ConfigError(
            "the training loader is a stream, but semi-synchronous groups read batches by index: use a map-style "
            "dataset, or train synchronously"
        )
    if not trainer.lightning_module.automatic_optimization:
        raise ConfigError(
            f"{type(trainer.lightning_module).__name__}.automatic_optimization is False, but semi-synchronous "
            "training needs automatic optimization: train synchronously"
        )


def use_shared_weights(trainer: Any, shared: SharedWeights, cleanup: ExitStack) -> None:
    """Make validations see the weights that the groups share, until `cleanup` is closed.

    So do checkpoints, if they come with a validation's metrics or at the end of a round.
    """
    validates = trainer.enable_validation
    save_checkpoint = trainer.save_checkpoint

    def save_shared_weights(*args: Any, **kwargs: Any) -> None:
        with shared.swapped_in(evaluates=False) if validates or shared.end_round() else nullcontext():
            save_checkpoint(*args, **kwargs)

    cleanup.enter_context(replaced(trainer, "save_checkpoint", save_shared_weights))
    if validates:
        shared.expect_evaluation()
        validation = trainer.fit_loop.epoch_loop.val_loop
        cleanup.enter_context(replaced(validation, "run", shared.swapped_in()(validation.run)))
