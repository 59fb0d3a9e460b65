"""Keeps outlast's code out of a compiled `training_step` or `validation_step`."""

from collections.abc import Callable
from typing import Any, cast

import torch


def run_eagerly[Function: Callable[..., Any]](function: Function) -> Function:
    """Decorate a function or a method with `torch.compiler.disable`, whose own annotations don't fit a method."""
    return cast(Function, torch.compiler.disable(function))
