"""Completes the loading of a checkpoint that torchtitan with torchft wrote: data positions and learning rates."""

import re
from typing import Any

import torch.distributed.checkpoint as dcp
from torch import Tensor
from torchtitan.tools import filesystem

from outlast.errors import DataError
from outlast.titan import internals

_KEY = "dataloader"


def restore_shard(trainer: Any, group: int, loader: Any, step: int) -> None:
    """Load a torchft group's last data position up to a checkpoint's step into a loader. All ranks call this together.

    Raises:
        DataError: No position of that group is stored.
    """
    _restore_learning_rates(trainer)
    checkpointer = internals.checkpointer(trainer)
    if _KEY in checkpointer.exclude_from_loading:
        return
    root = checkpointer.folder
    if checkpointer.initial_load_path and not filesystem.isdir(filesystem.join(root, f"step-{step}")):
        root = checkpointer.initial_load_path.rstrip("/").rpartition("/")[0]
    folder = filesystem.join(root, f"ft-replicat-{group}")
    names = filesystem.listdir(folder) if filesystem.isdir(folder) else []
    saved = [int(match[1]) for name in names if (match := re.fullmatch(r"step-(\d+)", name))]
    for number in sorted((number for number in saved if number <= step), reverse=True):
        if filesystem.isfile(filesystem.join(path := filesystem.join(folder, f"step-{number}"), ".metadata")):
            dcp.load({_KEY: loader}, checkpoint_id=path)  # pyright: ignore[reportPrivateImportUsage]
            return
    raise DataError(
        f"{folder} has no data position for torchtitan's checkpoint of step {step}: expected that folder of every "
        f"torchft group on every host; or add {_KEY!r} to the checkpoint config's exclude_from_loading, to read the "
        "data from its start"
    )


def _restore_learning_rates(trainer: Any) -> None:
    """Take the learning rates from the schedulers, because torchft's optimizers save those with which they started."""
    for scheduler in internals.optimization(trainer).lr_schedulers:
        for group, lr in zip(scheduler.optimizer.param_groups, scheduler.get_last_lr(), strict=True):
            group["lr"] = group["lr"].fill_(lr) if isinstance(group["lr"], Tensor) else lr
