"""What transformers' callbacks set up in the main process, which changes with the leader.

The first main process records what each callback's `on_init_end` and `on_train_begin` left in the process, such as an
open log. Later leaders need that too. A hook that left nothing has acted on the run, as by deleting an old log, and
must not do so again.
"""

import functools
import itertools
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, cast

from outlast.errors import StorageError
from outlast.programs.api.adapters import wandb_runs
from outlast.programs.records.script_start import first_value
from outlast.programs.state.object_keys import unique_labels
from outlast.utils.patching import replaced

RECORDS = "main_process"
"""The subdirectory of the run directory with the records of the first main process."""


class SetupHook:
    """Observes one hook of all callbacks.

    Args:
        handler: A trainer's callback handler.
        event: The name of the hook.
        record: The directory for what the hook did in the first main process.

    Attributes:
        callbacks: The callbacks, by name.
        effects: For each callback, the names that its hook has assigned in this process, with the kinds of values.
    """

    def __init__(self, handler: Any, event: str, record: Path) -> None:
        labels = unique_labels([type(callback).__name__ for callback in handler.callbacks])
        self.callbacks: dict[str, Any] = dict(zip(labels, handler.callbacks, strict=True))
        self._event = event
        self._record = record
        self.effects = dict[str, dict[str, str]]()

    def first_effects(self, is_main: bool = False) -> dict[str, dict[str, str]]:
        """Return the `effects` of the first main process, if there has been one. With `is_main`, this may be it."""
        with suppress(StorageError):
            if is_main or self._record.exists():
                return cast(Any, first_value(self._record.parent, self._record.name, self.effects))
        return {}

    @contextmanager
    def observed(self, around: Callable[[str], Any] = lambda _: ExitStack()) -> Iterator[None]:
        """Context manager that collects `effects`. Each hook runs in the context that `around` returns for its name."""

        def call(name: str, hook: Any, *args: Any, **kwargs: Any) -> Any:
            before = _visible_to(hook, self.callbacks[name])
            with around(name):
                control = hook(*args, **kwargs)
            self.effects[name] = {
                key: repr(value) if type(value) is bool else type(value).__name__
                for key, value in _visible_to(hook, self.callbacks[name]).items()
                if before.get(key) is not value
            }
            return control

        with ExitStack() as stack:
            for name, each in self.callbacks.items():
                hook = functools.partial(call, name, getattr(each, self._event))
                stack.enter_context(replaced(each, self._event, hook))
            yield


def _visible_to(hook: Any, callback: Any) -> dict[str, Any]:
    """Return the places in which a hook may keep what it has set up."""
    files = {f"open file {fd.name}": True for fd in Path("/proc/self/fd").glob("*") if fd.is_file()}
    variables = {name: value for name, value in getattr(hook, "__globals__", {}).items() if not name.startswith("__")}
    return variables | vars(callback) | files | {"wandb runs": len(wandb_runs.opened)}


def initialize_once(records: Path, module: Any) -> None:
    """Make later processes followers in each `on_init_end` that has left nothing in the first main process."""
    original = module.CallbackHandler.on_init_end
    count = itertools.count()

    @functools.wraps(original)
    def on_init_end(handler: Any, args: Any, state: Any, *rest: Any, **kwargs: Any) -> Any:
        hook = SetupHook(handler, "on_init_end", records / f"on_init_end-{next(count)}")

        def role(name: str) -> ExitStack:
            stack = ExitStack()
            if args.distributed_state and hook.first_effects().get(name) == {}:
                for index, flag in (("process_index", "world"), ("local_process_index", "local")):
                    stack.enter_context(replaced(args.distributed_state, index, getattr(args, index) or 1))
                    stack.enter_context(replaced(state, f"is_{flag}_process_zero", False))
            return stack

        with hook.observed(role):
            control = original(handler, args, state, *rest, **kwargs)
        hook.first_effects(state.is_world_process_zero)
        return control

    module.CallbackHandler.on_init_end = on_init_end
