"""Keeps the steps that follow a stop's checkpoint from having any effect. They only serve to verify its resume."""

import os
from collections.abc import Collection, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import torch
from torch import nn

from outlast.core.engine.engine import Engine
from outlast.core.run_dir.own_files import is_own_path
from outlast.programs.effects.diverted_writes import diverting_writes
from outlast.programs.effects.muted_output import MutedOutput
from outlast.programs.effects.open_files import discarding_writes
from outlast.utils.files.open_files import files_open_for_writing

MIN_RECORDING_S = 2.0
"""How long those steps may take if the checkpoint's upload is faster, or if there is none."""


@contextmanager
def discarding_effects(engine: Engine) -> Iterator[None]:
    """Context manager in which the script's output is dropped, and its files are temporary."""
    with ExitStack() as stack:
        if files := engine.launcher.files:
            stack.enter_context(discarding_writes(files.open_logs()))
        stack.enter_context(diverting_writes(engine.run_dir))
        muted_output = MutedOutput()
        muted_output.begin()
        stack.callback(muted_output.discard)
        yield


def may_leave_effects(engine: Engine) -> bool:
    """Return whether this rank has a file that `discarding_effects` doesn't protect, such as a database."""
    if files := engine.launcher.files:
        return files.has_unordered_files(engine.step)
    # Without a launcher, nothing is known of the files that are open already.
    streams = {Path(os.path.realpath(f"/dev/fd/{descriptor}")) for descriptor in (1, 2)}
    run_dir = str(engine.run_dir.resolve())
    return any(path.is_file() and not is_own_path(str(path), run_dir) for path in files_open_for_writing() - streams)


def is_evaluation(module: nn.Module, trained: Collection[int]) -> bool:
    """Return whether a call evaluates the model that is trained, rather than computing a teacher's targets.

    Args:
        module: The module that is about to be called.
        trained: The `id` of each trained parameter.
    """
    if module.training or torch.is_grad_enabled():
        return False
    return any(id(p) in trained for p in module.parameters())
