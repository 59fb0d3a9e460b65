"""Sets up the callbacks of a process that began training as a follower, when it becomes the leader."""

import copy
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from outlast.config.context.launch_context import launch_context
from outlast.core.gradients.numerics.rng import RngState
from outlast.frameworks.callback_setup import RECORDS, SetupHook
from outlast.frameworks.interface import IntegrationRun
from outlast.programs.effects.start_hook import undone_by
from outlast.programs.state.tracking.objects import holds_resource
from outlast.programs.state.tracking.snapshot import Change
from outlast.utils.patching import replaced


class LeaderSetup:
    """Repeats `on_train_begin` for the callbacks in which it did more in the first leader than in this process.

    Args:
        trainer: The trainer, before `on_train_begin`.
        run: Its run.
        notify: Calls the callbacks' hook of a given name.
    """

    def __init__(self, trainer: Any, run: IntegrationRun, notify: Callable[[str], Any]) -> None:
        self._trainer = trainer
        self._run = run
        self._notify = notify
        self._is_pending = False
        record = run.run_dir / RECORDS / "on_train_begin"
        self._hook = SetupHook(trainer.callback_handler, "on_train_begin", record)
        self._initial = {name: dict(vars(callback)) for name, callback in self._hook.callbacks.items()}

    def begin(self) -> None:
        """Call `on_train_begin` for the first time in this process."""
        with self._hook.observed():
            self._notify("on_train_begin")
        self._hook.first_effects(is_main=launch_context.is_launched and self._run.is_leader)
        self._is_pending = not self._run.is_leader_group

    def update(self, preserving: Callable[[], Any]) -> None:
        """Set up a group that leads for the first time, within `preserving()`. All ranks call this."""
        if not (self._is_pending and self._run.is_leader_group):
            return
        t = self._trainer
        first = self._hook.first_effects()
        self._is_pending = False
        lacking = {name: dict(first.get(name, {}).items() - own.items()) for name, own in self._hook.effects.items()}
        for name, keys in self._run.ranks.first(lacking).items():
            if keys and self._hook.callbacks.get(name) in t.callback_handler.callbacks:
                with self._run.busy(), preserving(), self._undone(keys):
                    self._repeat(name, keys)

    def _repeat(self, name: str, keys: Collection[str]) -> None:
        """Call a callback's hook with its initial attributes, and keep those of `keys` that the hook assigns."""
        callback = self._hook.callbacks[name]
        initial = self._initial[name]
        current, callback.__dict__ = vars(callback), dict(initial)  # it may have noted that it is initialized
        with replaced(self._trainer.callback_handler, "callbacks", [callback]):
            self._notify("on_train_begin")
        current |= {k: value for k, value in vars(callback).items() if k in keys and value is not initial.get(k)}
        callback.__dict__ = current

    @contextmanager
    def _undone(self, kept: Collection[str]) -> Iterator[None]:
        """Context manager that removes new torch hooks, and undoes changes except to resources and the `kept` names."""
        t = self._trainer
        rng = RngState()

        def is_kept(change: Change) -> bool:
            return change.key in kept or holds_resource(change.value)

        with ExitStack() as stack, undone_by(stack, self._run.tracker.program, is_kept) as lasting:
            with replaced(t, "control", copy.copy(t.control)):
                yield
        self._run.tracker.report(
            [change.name for change in lasting],
            "warning: on_train_begin has run again in a new leader and has changed {}, which can't be undone. If "
            "training depends on it, change it in a callback that sets up nothing for the main process",
        )
        rng.restore()
