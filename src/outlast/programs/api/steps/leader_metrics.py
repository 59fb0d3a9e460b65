"""Gives every process the metrics of the main process's evaluation, which may have further ones, or other weights."""

from collections.abc import Collection, Mapping
from typing import Any

from outlast.core.gradients import side_values
from outlast.errors import StorageError, UserError
from outlast.programs.api.state.workload import CustomLoop
from outlast.programs.api.steps.step_sequence import StepSequence


class LeaderMetrics:
    """Sends the main process's metrics, on which early stopping, schedulers and the best checkpoint may depend.

    Args:
        loop: The run's workload.
        sequence: Knows the open step.

    Attributes:
        received: The names of the metrics that this process has got from the main process so far.
    """

    def __init__(self, loop: CustomLoop, sequence: StepSequence) -> None:
        self._loop = loop
        self._sequence = sequence
        self.received = set[str]()
        self._is_main_lost = False
        """Whether the last call has failed, as opposed to finding that the main process doesn't make that call."""
        self._has_other_weights: bool | None = None
        """Whether the main process had other weights than this one, in the last evaluation for which that is known."""

    def from_main_process(self, label: str, values: Mapping[str, Any]) -> dict[str, Any] | None:
        """Return the main process's `values`, or None if there is none. Every process calls this in turn.

        Args:
            label: Tells this kind of call from the others in a step.
            values: This process's values. Those that can't be sent are left out.
        """
        engine = self._loop.engine
        step = self._sequence.current
        is_shared = engine.sync.is_synchronous and not self._sequence.is_stopping
        if step is None or not is_shared:  # semi-synchronous groups evaluate at different times
            return dict(values)
        name = f"{label} {step._count_call(label)}"
        result = engine.coordinator.result_of_leader(name, _encode(values))
        self._is_main_lost = result is None
        return _decode(result) if result else None

    def compare_weights(self, weights: str) -> None:
        """Learn whether this process's evaluation could replace the main process's, in case that one is lost during it.

        Every process calls this before the batches of an evaluation for which it will call `missing`.

        Args:
            weights: A hash of the evaluated weights, or "" if there is none.
        """
        theirs = self.from_main_process("weights", {"hash": weights})
        has_main_values = bool(self._loop.tracker.main.names())
        if self._is_main_lost and self._has_other_weights is None:
            self._has_other_weights = has_main_values
        if not (theirs and theirs["hash"] and weights):
            return
        differs = theirs["hash"] != weights
        is_rounding = self._loop.engine.config.fault_tolerance.mixed_hardware and not has_main_values
        self._has_other_weights = differs and not is_rounding
        if differs:
            self._loop.log_once(
                "notice: an evaluation isn't divided, because the main process has other weights in it than this "
                "group, and its metrics count; see `outlast docs frameworks`"
            )

    def missing(self, label: str, metrics: Mapping[str, Any], monitored: Collection[str]) -> dict[str, Any]:
        """Return the metrics of the main process that this process lacks, or has other values for.

        Args:
            label: See `from_main_process`.
            metrics: What an evaluation has computed in this process.
            monitored: The names of the metrics by which the trainer makes decisions, and that must exist by now.

        Raises:
            StorageError: The leader was lost with such a metric, with one that it has sent before, or with other
                weights than this process has, so the evaluation has to be repeated after a restart.
            UserError: A replay, which has no main process, lacks such a metric.
        """
        theirs = self.from_main_process(label, metrics)
        if theirs is not None:
            self.received |= theirs.keys() - metrics.keys()
            equal = {name for name in theirs.keys() & metrics.keys() if _is_equal(theirs[name], metrics[name])}
            return {name: value for name, value in theirs.items() if name not in equal}
        if self._is_main_lost and self._has_other_weights and not self._loop.engine.is_replay:
            raise StorageError(
                "the leader was lost during an evaluation of weights that only it may have had: this group restarts. "
                "To train on in such a case, keep those weights, such as an average, in every process"
            )
        expected = {*monitored, *self.received} if self._is_main_lost else {*monitored}
        needed = ", ".join(sorted(expected - metrics.keys()))
        if needed and self._loop.engine.is_replay:
            raise UserError(
                f"the evaluation in step {self._sequence.current} lacks {needed}, and a replay has no main process to "
                "compute that: choose a step with no evaluation since the last checkpoint, or compute the metric in "
                "every process"
            )
        if needed:
            raise StorageError(
                f"the leader was lost before it sent {needed}, which this process's evaluation lacks: this group "
                "restarts. To train on in such a case, compute the metric in every process"
            )
        return {}


def _is_equal(a: Any, b: Any) -> bool:
    return _encode({"": a}) == _encode({"": b})


def _encode(values: Mapping[str, Any]) -> bytes:
    parts = list[bytes]()
    for name, value in values.items():
        try:
            parts.append(side_values.encode({name: value}))
        except UserError:  # such as a figure
            continue
    return side_values.join(parts)


def _decode(encoded: bytes) -> dict[str, Any]:
    return {name: value for part in side_values.split(encoded) for name, value in side_values.decode(part).items()}
