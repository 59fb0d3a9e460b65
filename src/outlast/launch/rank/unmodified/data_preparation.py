"""Makes the groups that share a run directory take turns where DDP's ranks wait for the one that prepares the data.

Each group has a rank 0 of its own, and may start, die or restart at any time. So in place of a barrier there is a lock
on a file, which dies with its holder. A holder waits only for the other ranks of its own group, and those wait for no
lock where it could be waiting for them.
"""

import functools
import math
import os
import socket
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import Any

import xxhash

from outlast.config.context.launch_context import launch_context
from outlast.config.timeouts import Timeouts
from outlast.core.gradients.numerics.rng import generator_states, global_generators
from outlast.programs.data.batch_contents import hash_batch
from outlast.utils.files.file_lock import file_lock
from outlast.utils.import_hooks import when_imported
from outlast.utils.messages.log import logger
from outlast.utils.patching import assigned, replaced
from outlast.utils.processes.rank_env import RankEnv

_FIRST_METHODS = (
    ("accelerate.state", "PartialState", "main_process_first"),  # `Accelerator` and TRL call these two
    ("accelerate.state", "PartialState", "local_main_process_first"),
    ("transformers.training_args", "TrainingArguments", "main_process_first"),
    ("lightning.fabric.fabric", "Fabric", "rank_zero_first"),
    ("lightning_fabric.fabric", "Fabric", "rank_zero_first"),
)
_LIGHTNING_PACKAGES = ("lightning.pytorch", "pytorch_lightning")
_SILENT_WAIT_S = 2.0


class DataPreparation:
    """Wraps `main_process_first` and its relatives, and Lightning's `prepare_data`, none of which has a hook.

    Args:
        run_dir: The run directory.
    """

    def __init__(self, run_dir: Path) -> None:
        self._directory = run_dir / "preparation"
        self._has_turn = False
        self._num_fits = 0
        self._num_calls = Counter[str]()
        self._in_use = ExitStack()
        """Holds a shared lock for each `prepare_data` whose files this process uses, for as long as it lives."""

    def install(self) -> None:
        """Wrap the libraries' methods, now or when they are imported."""
        if RankEnv.from_env().rank == 0:  # the libraries make the group's other ranks wait for this one
            for module, owner, name in _FIRST_METHODS:
                when_imported(module, functools.partial(self._wrap_first_method, owner, name))
        for package in _LIGHTNING_PACKAGES:
            when_imported(f"{package}.trainer.connectors.data_connector", self._wrap_data_connector)

    @contextmanager
    def _turn(self, name: str) -> Iterator[None]:
        """Context manager for a block that no other group may run at the same time. It may be nested.

        Before training, the wait has no limit, because a download has none. During training, the peers wait for this
        group, so it goes on before its watchdog would report it.
        """
        if self._has_turn:
            yield
            return
        is_training = launch_context.has_begun and not launch_context.has_finished
        limit_s = Timeouts.from_config(launch_context.config.fault_tolerance).phase / 2 if is_training else math.inf
        self._directory.mkdir(parents=True, exist_ok=True)
        lock = self._directory / "turn.lock"
        with ExitStack() as stack:
            if not stack.enter_context(file_lock(lock, _SILENT_WAIT_S)):
                logger.info(f"outlast: waiting for another group to leave {name}, or a similar block")
                if not stack.enter_context(file_lock(lock, limit_s)):
                    logger.warning(f"warning: entering {name}, although another group is still in such a block")
            stack.enter_context(assigned(self, "_has_turn", True))
            yield

    def _wrap_first_method(self, owner: str, name: str, module: ModuleType) -> None:
        cls = getattr(module, owner)
        method = getattr(cls, name)

        @contextmanager
        @functools.wraps(method)
        def in_turn(*args: Any, **kwargs: Any) -> Iterator[None]:
            with method(*args, **kwargs), self._turn(name):
                yield

        setattr(cls, name, in_turn)

    def _wrap_data_connector(self, module: Any) -> None:
        prepare_data = module._DataConnector.prepare_data

        @functools.wraps(prepare_data)
        def prepare_in_turn(connector: Any) -> None:
            self._num_fits += connector.trainer.state.fn == "fit"
            with ExitStack() as stack:
                for name in ("_call_lightning_datamodule_hook", "_call_lightning_module_hook"):
                    call = functools.partial(self._prepare_once, getattr(module.call, name))
                    stack.enter_context(replaced(module.call, name, call))
                prepare_data(connector)

        module._DataConnector.prepare_data = prepare_in_turn

    def _prepare_once(self, call: Callable[..., Any], trainer: Any, hook: str, *args: Any, **kwargs: Any) -> Any:
        """Call a hook, unless it is a `prepare_data` whose files another process of this host is using.

        DDP's other ranks skip that hook too, so it may write its files again. If it changes the program's memory, as
        it may in a script for one device, every process needs it. Hosts may have their own disks for the data.
        """
        if hook != "prepare_data" or self._has_turn:
            return call(trainer, hook, *args, **kwargs)
        place = f"{socket.gethostname()} {Path.cwd()} {self._num_fits} {trainer.state.fn}"
        self._num_calls[place] += 1
        users = self._directory / f"{xxhash.xxh3_64_hexdigest(f'{place} {self._num_calls[place]}'.encode())}.lock"
        with self._turn(hook):
            with file_lock(users, timeout_s=0) as is_unused:
                pass
            if not (is_unused and _changes_memory(trainer, lambda: call(trainer, hook))):
                self._in_use.enter_context(file_lock(users, timeout_s=0, is_shared=True))
        return None


def _changes_memory(trainer: Any, prepare: Callable[[], Any]) -> bool:
    """Call a function, and return whether it has changed the program's objects, a global RNG or the environment."""

    def process_state() -> tuple[Any, ...]:
        return hash_batch(generator_states(global_generators())), dict(os.environ)

    objects = import_module("outlast.lightning.ranks.rank_setup").watch_program(trainer)
    before = process_state()
    prepare()
    return process_state() != before or bool(objects.changes())
