"""torchtitan's TensorBoard and Weights & Biases output, as one run that the current leader writes."""

import os
import time
from collections.abc import Callable
from functools import cached_property
from pathlib import Path
from typing import Any

import torch.distributed as dist

from outlast.programs.trackers.tracker_ids import first_id
from outlast.programs.trackers.wandb_client import REOPEN_INTERVAL_S
from outlast.titan import internals, logger_internals
from outlast.titan.starting_point import StartingPoint
from outlast.utils.default_env import default_env_vars
from outlast.utils.messages.log import logger


class LeaderLogger:
    """Stands in for the logger of torchtitan's metrics processor, and writes only while its group leads.

    The writers stay open when another group takes over, because closing one marks the tracker's run as finished.

    Args:
        trainer: torchtitan's trainer. The writers that it has opened from its config are closed.
        start: Names the run for the trackers.
        store: The store through which hosts share the trackers' ids, or "".
        is_leader: Returns whether this group leads.
    """

    def __init__(self, trainer: Any, start: StartingPoint, store: str, is_leader: Callable[[], bool]) -> None:
        self._trainer = trainer
        self._start = start
        self._store = store
        self._is_leader = is_leader
        self._custom = logger_internals.close_configured_loggers(trainer)
        self._writers: list[Any] | None = None
        self._retry_at_s: float | None = None
        """The monotonic time at which a Weights & Biases run that has failed to open is tried again."""

    def log(self, metrics: dict[str, Any], step: int) -> None:
        """Write a step's metrics, if this group leads."""
        if not self._is_leader():
            return
        if self._writers is None:
            self._writers = self._open()
        elif self._retry_at_s is not None and time.monotonic() >= self._retry_at_s:
            self._writers += self._open(is_retry=True)
        for each in (*self._custom, *self._writers):
            each.log(metrics, step)
        for each in self._writers:
            if hasattr(each, "writer"):
                each.writer.flush()  # TensorBoard buffers for two minutes, which a kill would lose

    def close(self) -> None:
        """Close the writers."""
        writers, self._writers = self._writers or (), None
        for each in writers:
            each.close()

    @cached_property
    def _directory(self) -> str:
        """This rank's directory for the writers, which is named after the time at which the first host has started."""
        config = self._trainer.config
        own = self._start.tensorboard
        first = first_id(self._store, "tensorboard-titan", own)
        name = first if first.replace("-", "").isdecimal() else own  # the store must not choose any other path
        directory = Path(config.dump_folder, config.metrics.save_tb_folder, name)
        return str(directory / f"rank_{dist.get_rank()}" if config.metrics.save_for_all_ranks else directory)

    def _open(self, is_retry: bool = False) -> list[Any]:
        """Return the configured writers, or with `is_retry` only that of Weights & Biases."""
        self._retry_at_s = None
        config = self._trainer.config
        writers = list[Any]()
        metrics = config.metrics
        rank = dist.get_rank()
        is_metrics_rank = rank == internals.metrics_rank(self._trainer)
        for configured in logger_internals.configured_loggers(config):
            if not is_metrics_rank and (configured.is_for_one_rank or not metrics.save_for_all_ranks):
                continue
            if not issubclass(configured.cls, internals.metrics_module().WandBLogger):
                if not is_retry:
                    writers.append(configured.build(log_dir=self._directory))
                continue
            began_s = time.monotonic()
            try:
                own = os.environ.get("WANDB_RUN_ID") or f"{self._start.wandb}-{rank}"
                run_id = first_id(self._store, f"wandb-titan-{rank}", own)
                with default_env_vars(WANDB_RUN_ID=run_id, WANDB_RESUME="allow"):
                    writers.append(configured.build(log_dir=self._directory))
            except Exception as e:  # training continues
                if not is_retry:
                    logger.warning(f"warning: metrics are not sent to Weights & Biases until a retry succeeds: {e}")
                # An attempt blocks training, so the wait for the next one grows with its duration.
                self._retry_at_s = time.monotonic() + max(REOPEN_INTERVAL_S, 20 * (time.monotonic() - began_s))
        return writers
