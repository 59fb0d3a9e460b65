"""The values that were logged with `self.log`, as training state. Uses private names of Lightning."""

from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch

from outlast.lightning.internals import import_for
from outlast.lightning.state import DeferredState
from outlast.lightning.step.batch_effects import BUILTIN_REDUCTIONS
from outlast.programs.state.value_encoding import decode, encode
from outlast.utils.patching import replaced

_OPTIONS = ("fx", "name", "prog_bar", "logger", "on_step", "on_epoch", "enable_graph", "add_dataloader_idx")
_FIELDS = ("value", "cumulated_batch_size", "_forward_cache", "_update_count", "has_reset")
_LATEST = ("_callback_metrics", "_logged_metrics", "_progress_bar_metrics")
_VALIDATED = "validated batches"
"""The key of each validation loader's count of batches, which is the step at which a logger gets a batch's values."""


class LoggedMetrics(DeferredState):
    """Checkpoints the `self.log` metrics: their running epoch totals, and the latest values that callbacks monitor.

    It also checkpoints the number of validated batches, which gives the step of a metric with `on_step=True`.

    Args:
        trainer: Lightning's trainer.
    """

    _outlast_label = "Logged"
    compared = False
    """Not compared between groups, because logged values may include timings."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._results = trainer.fit_loop.epoch_loop._results
        self._validation = trainer.fit_loop.epoch_loop.val_loop
        self._types = import_for(trainer, "trainer.connectors.logger_connector.result")
        self._sums: dict[str, Any] = {}
        """Metric name -> total and batch size, loaded from an older-format checkpoint."""
        if self._validation._combined_loader is None:
            # Setting up the loaders would reset the counts of an earlier `fit`, which `keeping_counts` prevents.
            self._validation._seen_batches_per_dataloader.clear()
        super().__init__()

    def read(self) -> dict[str, Any]:
        """Return the running totals and latest values of the `self.log` metrics, serialized for a checkpoint."""
        results = {}
        for key, result in self._results.items():
            options = {name: getattr(result.meta, name) for name in (*_OPTIONS, "metric_attribute")}
            if (sync := result.meta.sync).should or sync.rank_zero_only:
                options["sync"] = {"_should": sync.should, "rank_zero_only": sync.rank_zero_only}
            fields = {name: getattr(result, name) for name in _FIELDS if hasattr(result, name)}
            if not result.is_tensor:
                fields.pop("value", None)
            reduction = result.meta.reduce_fx
            is_torch = reduction is getattr(torch, reduction.__name__)
            results[key] = (options, reduction.__name__, is_torch, result.is_tensor, _plain(fields))
        latest = {name: _plain(getattr(self._trainer._logger_connector, name)) for name in _LATEST}
        values: dict[str, Any] = {"results": tuple(encode([results, latest]))}
        counts = self._validation._seen_batches_per_dataloader
        if counts:
            values[_VALIDATED] = {str(loader): count for loader, count in counts.items()}
        return values

    def write(self, values: Mapping[str, Any]) -> None:
        """Restore the running totals and latest values of the `self.log` metrics from a checkpoint."""
        trainer = self._trainer
        self._results.clear()
        counts = {int(loader): count for loader, count in values.get(_VALIDATED, {}).items()}
        self._validation._seen_batches_per_dataloader = defaultdict(int, counts)
        if "sums" in values:
            self._sums = dict(values["sums"])
            results = {}
            latest = {"_callback_metrics": {n: torch.tensor(v, device="cpu") for n, v in values["newest"].items()}}
        else:
            results, latest = decode(values["results"])
        for name, metrics in latest.items():
            setattr(trainer._logger_connector, name, metrics)
        for key, (options, reduction, is_torch, is_tensor, fields) in results.items():
            reduce_fx = getattr(torch, reduction) if is_torch else BUILTIN_REDUCTIONS[reduction]
            sync = self._types._Sync(fn=trainer.strategy.reduce, **options.pop("sync", {}))
            meta = self._types._Metadata(reduce_fx=reduce_fx, **options)
            meta.sync = sync
            if not is_tensor:
                fields["value"] = dict(trainer.lightning_module.named_modules()).get(meta.metric_attribute)
            if fields["value"] is not None:
                self._results[key] = result = self._types._ResultMetric(meta, is_tensor)
                vars(result).update(fields)

    @contextmanager
    def keeping_counts(self) -> Iterator[None]:
        """Context manager in which setting up the validation loaders doesn't reset the number of validated batches.

        Lightning may set up those loaders as late as a process's first validation, after the state has been restored.
        """
        loop = self._validation
        setup_data = loop.setup_data

        def set_up() -> None:
            counts = loop._seen_batches_per_dataloader
            setup_data()
            loop._seen_batches_per_dataloader = counts

        with replaced(loop, "setup_data", set_up):
            yield

    def merge_sums(self) -> None:
        """Add the metric totals from an older-format checkpoint to Lightning's, once each metric is logged again."""
        for key in self._sums.keys() & self._results.keys():
            (total, size) = self._sums.pop(key)
            result = self._results[key]
            if result.is_tensor and result.meta.on_epoch:
                result.value = result.value + total
                if result.meta.is_mean_reduction:
                    result.cumulated_batch_size = result.cumulated_batch_size + size


def _plain(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return only the entries of a metrics dict that are numbers, tensors or None."""
    return {name: v for name, v in values.items() if v is None or type(v) in (bool, int, float, torch.Tensor)}
