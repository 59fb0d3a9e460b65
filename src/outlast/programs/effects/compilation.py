"""Keeps outlast's code out of a compiled `training_step` or `validation_step`."""

from collections.abc import Callable
from typing import Any, TypeVar, cast

import torch

_Function = TypeVar("_Function", bound=Callable[..., Any])


def run_eagerly(function: _Function) -> _Function:
    """Decorate a function or a method with `torch.compiler.disable`, whose own annotations don't fit a method."""
    return cast(_Function, torch.compiler.disable(function))
