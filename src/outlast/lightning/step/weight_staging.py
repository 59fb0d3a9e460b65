"""Keeps what `on_train_batch_start` writes to the weights from the peers, until the step is committed."""

from typing import Any

from outlast.programs.effects.weights import StagedWeights, Weights


class WeightStager:
    """Learns which weights `on_train_batch_start` modifies, and points them at copies in each later step.

    Args:
        trainer: Lightning's trainer.

    Attributes:
        staged: The copies of the current step.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self.staged = StagedWeights()
        self._modified_names = list[str]()
        self._signatures = dict[str, Any]()
        """Those of the weights before the hook, while it is being watched."""

    def before_hook(self) -> None:
        """Point the weights that the hook is known to modify at copies, so that peers fetch committed values.

        Also start watching for changes to the other weights.
        """
        self.staged.commit()
        weights = Weights(self._trainer.lightning_module)
        modified = [weights.tensors[name] for name in self._modified_names if name in weights.tensors]
        self.staged = StagedWeights(modified)
        self._signatures = weights.signatures()

    def after_hook(self) -> None:
        """Record which weights have changed since `before_hook`, if that was called."""
        if self._signatures:
            changed = Weights(self._trainer.lightning_module).changed(self._signatures)
            self._modified_names = sorted({*self._modified_names, *changed})
            self._signatures = {}
