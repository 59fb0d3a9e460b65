"""Gives every process the metrics that an evaluation computes only in the main process."""

from collections.abc import Collection, Mapping
from typing import Any

from outlast.api.step_sequence import StepSequence
from outlast.api.workload import CustomLoop
from outlast.errors import StorageError, UserError
from outlast.gradients import side_values


class LeaderMetrics:
    """Sends the main process's metrics, on which early stopping, schedulers and the best checkpoint may depend.

    Args:
        loop: The run's workload.
        sequence: Knows the open step.
    """

    def __init__(self, loop: CustomLoop, sequence: StepSequence) -> None:
        self._loop, self._sequence = loop, sequence
        self._received = set[str]()
        """The names of the metrics that this process has lacked so far."""

    def from_main_process(self, label: str, values: Mapping[str, Any]) -> dict[str, Any] | None:
        """Return the main process's `values`, or None if the leader is lost. Every process calls this in turn.

        Args:
            label: Tells this kind of call from the others in a step.
            values: This process's values. Those that can't be sent are left out.
        """
        engine, step = self._loop.engine, self._sequence.current
        is_shared = engine.sync.is_synchronous and not self._sequence.is_stopping
        if step is None or not is_shared:  # semi-synchronous groups evaluate at different times
            return dict(values)
        name = f"{label} {step._count_call(label)}"
        result = engine.coordinator.result_of_leader(name, _encode(values))
        return None if result is None else _decode(result)

    def missing(self, label: str, metrics: Mapping[str, Any], monitored: Collection[str]) -> dict[str, Any]:
        """Return the metrics that the main process has besides this process's.

        Args:
            label: See `from_main_process`.
            metrics: What an evaluation has computed in this process.
            monitored: The names of the metrics by which the trainer makes decisions.

        Raises:
            StorageError: The leader was lost with such a metric, so the evaluation has to be repeated after a restart.
        """
        theirs = self.from_main_process(label, metrics)
        if theirs is not None:
            found = {name: value for name, value in theirs.items() if name not in metrics}
            self._received |= found.keys()
            return found
        lost = sorted(self._received - metrics.keys())
        if needed := [name for name in lost if name in monitored]:
            raise StorageError(
                f"the leader was lost before it sent {', '.join(needed)}, which only the main process computes: this "
                "group restarts. To train on in such a case, compute the metric in every process"
            )
        if lost:
            self._loop.log_once(
                f"warning: the leader was lost before it sent {', '.join(lost)}, which only the main process computes, "
                f"so the evaluation in step {self._sequence.current} lacks that"
            )
        return {}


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
