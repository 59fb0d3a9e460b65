"""Import hooks that call `survive` on a transformers, Lightning or torchtitan trainer when it starts to train."""

import functools
from collections.abc import Callable, Mapping
from contextlib import ExitStack, nullcontext
from importlib import import_module
from types import ModuleType
from typing import Any

from torch.utils.weak import WeakIdKeyDictionary

from outlast.config import Settings
from outlast.config.context.launch_context import launch_context
from outlast.errors import ConfigError, exit_for_error, exit_on_user_error
from outlast.frameworks.subclasses import is_from
from outlast.launch.rank.unmodified.detection import imports_outlast, uses_outlast
from outlast.launch.rank.unmodified.lone_trainers import LoneTrainers, is_tuning
from outlast.launch.rank.unmodified.plain_loop import TRAINER_MODULES
from outlast.launch.rank.unmodified.titan_builds import TitanBuilds
from outlast.utils.import_hooks import when_imported
from outlast.utils.messages.log import logger
from outlast.utils.messages.startup_notices import StartupNotice
from outlast.utils.patching import replaced
from outlast.utils.stored_types import all_subclasses

_HF = "outlast.hf"
_LIGHTNING = "outlast.lightning"
_TITAN = "outlast.titan"
_TRAINING_METHODS = {_HF: ("train", "hyperparameter_search"), _LIGHTNING: ("fit",), _TITAN: ("train",)}
_LIBRARY_OPTIONS = (
    *(("sequential", _LIGHTNING, "Lightning"), ("data_shards", _TITAN, "torchtitan")),
    *(("reproducible", _HF, "transformers"), ("prompts_per_item", _HF, "TRL")),
)


class TrainerHooks:
    """Calls `survive` on each trainer that trains, unless the script has imported outlast itself.

    When the training method returns, a transformers or Lightning trainer is detached until its next call.

    Args:
        config: This process's config.
        arguments: Keyword arguments for `survive`.
        announces: Whether this is the process that logs that `survive` was applied.
        before_training: Called with the trainer just before `survive`.
        on_start: Called first whenever a trainer starts to train with `survive`.
        lone: Follows the transformers and Lightning trainers instead, if the launch resumes them as unchanged loops.

    Attributes:
        trainer: The last trainer on which `survive` was called, if any.
    """

    def __init__(
        self,
        config: Settings,
        arguments: Mapping[str, Any],
        announces: bool,
        before_training: Callable[[Any], None],
        on_start: Callable[[], None] = lambda: None,
        lone: LoneTrainers | None = None,
    ) -> None:
        self._lone = lone
        self._on_start = on_start
        self._before_training = before_training
        self._arguments = arguments
        self._announces = announces
        self._wrappers: set[Callable[..., Any]] = set()
        self._patches = ExitStack()
        """Holds what stays replaced for the life of the process."""
        self._titan_builds = TitanBuilds(config)
        self._detached = WeakIdKeyDictionary()
        """Each trainer that has trained -> the function that makes it fault-tolerant again, with the same options."""
        self.trainer: Any = None

    def install(self) -> None:
        """Wrap the training methods of the supported trainers, now or when they are imported."""
        integrations = {_HF, _LIGHTNING}
        if not launch_context.plan.options.find_loops:
            self._titan_builds.install()
            integrations.add(_TITAN)
        for name, integration in TRAINER_MODULES.items():
            if integration in integrations:
                when_imported(name, functools.partial(self._wrap_trainers, integration))

    def _runs_alone(self) -> bool:
        """Return whether a transformers or Lightning trainer now trains without `survive`."""
        return self._lone is not None and (bool(launch_context.plan.options.find_loops) or not uses_outlast())

    def _wrap_trainers(self, integration: str, module: ModuleType) -> None:
        """Wrap a `Trainer` and all of its subclasses, since `survive` must come before an override's own code."""
        base = module.Trainer
        if integration == _LIGHTNING:
            root = module.__name__.removesuffix(".trainer.trainer")
            import_module(f"{_LIGHTNING}.ranks.device_setup").watch_new_trainers(root, self._runs_alone)
            local_logs = import_module(f"{_LIGHTNING}.logs.local_logs")
            self._patches.enter_context(local_logs.keeping_csv_files(root, unless=self._runs_alone))
            if self._lone:
                self._lone.follow_lightning(root)
        elif integration == _HF and self._lone:
            self._lone.follow_transformers(module)

        def wrap_methods(cls: Any) -> None:
            for name in _TRAINING_METHODS[integration]:
                method = getattr(cls, name, None)
                if method and method not in self._wrappers and not method.__module__.startswith("outlast."):
                    setattr(cls, name, self._wrap(method, name, integration))

        def init_subclass(cls: Any, **kwargs: Any) -> None:
            super(base, cls).__init_subclass__(**kwargs)
            wrap_methods(cls)

        for cls in (base, *all_subclasses(base)):
            wrap_methods(cls)
        base.__init_subclass__ = classmethod(init_subclass)

    def _wrap(self, method: Callable[..., Any], name: str, integration: str) -> Callable[..., Any]:
        @functools.wraps(method)
        def train(trainer: Any, *args: Any, **kwargs: Any) -> Any:
            if self._lone and integration != _TITAN and self._runs_alone() and not _is_fault_tolerant(trainer):
                return self._lone.train(method, trainer, *args, **kwargs)
            self._on_start()
            if _is_fault_tolerant(trainer) or is_tuning(trainer) or (self.trainer is None and imports_outlast()):
                return method(trainer, *args, **kwargs)
            if attach := self._detached.pop(trainer, None):
                attach(trainer)
            else:
                self._survive(trainer, name, integration)
            try:
                # A `train` that was assigned to the object is this call's caller, and must not run twice.
                with replaced(trainer, "_instance_train", None) if integration == _HF else nullcontext():
                    return getattr(trainer, name)(*args, **kwargs)
            finally:
                if integration != _TITAN:
                    self._detached[trainer] = import_module(f"{integration}.trainer").detach(trainer)

        self._wrappers.add(train)
        return train

    def _survive(self, trainer: Any, name: str, integration: str) -> None:
        """Call `survive` on a trainer whose method `name` was called, or exit if the launch doesn't suit it."""
        label = f"{type(trainer).__name__}.{name}"
        arguments = {**self._titan_builds.survive_arguments(trainer), **self._arguments}
        for option, owner, library in _LIBRARY_OPTIONS:
            if option in arguments and integration != owner:
                raise exit_for_error(ConfigError(f"--survive {option}=… applies only to {library}: remove it"))
        if self._announces and self.trainer is None:
            logger.info(StartupNotice("survive_applied", f"outlast: making {label} fault-tolerant"))
        self.trainer = trainer
        launch_context.is_unmodified = True
        if integration == _TITAN:
            launch_context.on_undividable = lambda: None  # it always has the integration
        with exit_on_user_error():
            self._before_training(trainer)
        import_module(integration).survive(trainer, **arguments)


def _is_fault_tolerant(trainer: Any) -> bool:
    """Return whether `survive` has added its mixin to a trainer or a Lightning trainer's loop, or replaced `train`."""
    if getattr(vars(trainer).get("train"), "__module__", "").startswith(f"{_TITAN}."):
        return True
    return is_from(trainer, _HF) or is_from(getattr(trainer, "fit_loop", None), _LIGHTNING)
