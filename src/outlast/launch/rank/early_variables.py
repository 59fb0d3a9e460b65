"""Notices the environment variables that a script sets before it imports torch.

torch and its native libraries read many variables only while they are imported, such as `PYTORCH_ALLOC_CONF`,
`OMP_NUM_THREADS` and `TORCH_LOGS`. In a rank, that has happened in the fork server. Which variables they read can't be
observed, so any change counts.

Python has no hook for the import of a module that is already loaded, which is why `builtins.__import__` is replaced
until the script's first import of torch.
"""

import builtins
import os
from collections.abc import Mapping, Sequence
from types import ModuleType
from typing import Any

from outlast.config.context.launch_context import launch_context
from outlast.launch.replicas import start_requests


def watch_early_variables() -> None:
    """Have the script started again if it changes the environment before it imports torch. Call just before it runs."""
    if not launch_context.plan.may_request_start or start_requests.has_script_variables():
        return
    pid = os.getpid()
    initial = _environment()
    original_import = builtins.__import__
    is_watching = True

    def import_and_watch(
        name: str,
        globals: Mapping[str, Any] | None = None,
        locals: Mapping[str, Any] | None = None,
        fromlist: Sequence[str] = (),
        level: int = 0,
    ) -> ModuleType:
        nonlocal is_watching
        if is_watching and level == 0 and name.partition(".")[0] == "torch":
            is_watching = False
            if builtins.__import__ is import_and_watch:  # unless a library has wrapped this function in turn
                builtins.__import__ = original_import
            changed = _changes_since(initial)
            has_trained = launch_context.has_begun and not launch_context.plan.options.own_resume
            if changed and os.getpid() == pid and not has_trained:
                start_requests.request_start(changed)
        return original_import(name, globals, locals, fromlist, level)

    builtins.__import__ = import_and_watch


def _environment() -> dict[str, str]:
    """Return the variables with which a fork server could import torch. Lightning sets one of its defaults itself."""
    return {**start_requests.PRELOAD_DEFAULTS, **os.environ}


def _changes_since(initial: Mapping[str, str]) -> dict[str, str | None]:
    """Return the variables that have other values now, with None for those that are gone."""
    present = _environment()
    changed = dict[str, str | None]()
    for name in {*initial, *present}:
        value = present.get(name)
        is_too_long = len(name + (value or "")) > start_requests.MAX_VARIABLE_CHARS  # for a setting of torch
        if value != initial.get(name) and not is_too_long:
            changed[name] = value
    return changed
