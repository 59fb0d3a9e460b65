"""Tracing a few steps of one rank with `torch.profiler`."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import torch
from torch.profiler import ProfilerActivity, profile, record_function

from outlast.trainer.config import Profiling
from outlast.utils.messages.log import logger


class Profiler:
    """Writes a trace of the configured steps to `RUN/profile/`. Tracing doesn't change the numerics.

    Args:
        config: The `[profiling]` section.
        run_dir: The run directory.
        group: This replica group's number.
        rank: This process's rank in the group.
    """

    def __init__(self, config: Profiling, run_dir: Path, group: int, rank: int) -> None:
        self._is_pending = config.enable and (group, rank) == (config.group, config.rank)
        self._config = config
        self._directory = run_dir / "profile"
        self._file_prefix = f"g{group}.{rank}"
        self._profile: profile | None = None
        self._steps: list[int] = []
        """The traced steps. They are later than configured if the run resumed past `first_step`."""

    @contextmanager
    def step(self, number: int) -> Iterator[None]:
        """Context manager for one training step, which is traced if it is due."""
        if self._is_pending and self._profile is None and number >= self._config.first_step:
            gpu = [ProfilerActivity.CUDA] if torch.cuda.is_available() else []
            self._profile = profile(activities=[ProfilerActivity.CPU, *gpu])
            self._profile.start()
        if self._profile is None:
            yield
            return
        self._steps.append(number)
        with record_function(f"step {number}"):
            yield
        if len(self._steps) == self._config.steps:
            self.close()

    def close(self) -> None:
        """Stop tracing and write the trace, if there is one."""
        if self._profile is None:
            return
        self._profile.stop()
        file = self._directory / f"{self._file_prefix}-steps-{self._steps[0]}-{self._steps[-1]}.json.gz"
        try:
            self._directory.mkdir(exist_ok=True)
            self._profile.export_chrome_trace(str(file))
            logger.info(f"wrote the profile {file}; open it in https://ui.perfetto.dev")
        except (OSError, RuntimeError) as e:
            logger.warning(f"the profile {file} can't be written: {e}")
        self._profile = None
        self._is_pending = False
