"""Callbacks, which observe a run but can't change it.

They receive immutable plain values, never the trainer or a tensor. Global state that they change (RNG state, grad mode,
default dtype) is restored after each call. A callback that raises an exception is disabled.
"""

import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from types import MappingProxyType

import torch

from outlast.config.class_loader import load_class
from outlast.core.gradients.numerics.rng import RngState
from outlast.utils.messages.log import STDERR, logger


@dataclass(frozen=True)
class Step:
    """A committed step or, in semi-synchronous training, a round of several steps.

    Attributes:
        step: The number of steps completed, starting at 1.
        steps: The run's total number of steps.
        loss: The mean loss over the step's targets. May be NaN if the step was skipped or had no targets.
        lr: The learning rate.
        grad_norm: The gradient norm before clipping.
        tokens: The number of targets that contributed to the loss.
        seconds: The time since the previous step.
    """

    step: int
    steps: int
    loss: float
    lr: float
    grad_norm: float
    tokens: int
    seconds: float


@dataclass(frozen=True)
class Evaluation:
    """The result of `Trainer.evaluate`.

    Attributes:
        step: The step after which the model was evaluated.
        values: The metrics, by name.
    """

    step: int
    values: Mapping[str, float]


class Callback:
    """Base class for the callbacks listed in `job.callbacks`. Override the methods you need.

    Callbacks run on rank 0 of the leader group, which writes the checkpoints, once per committed step. A group that
    takes over from a failed leader creates new instances, and a run that resumes from a checkpoint reports the repeated
    steps again.

    Args:
        run_dir: The run directory, in which the callback may write files.
    """

    def __init__(self, run_dir: Path) -> None:
        self.run_dir = run_dir

    def on_step(self, step: Step) -> None:
        """Handle a committed step."""

    def on_evaluation(self, evaluation: Evaluation) -> None:
        """Handle the result of an evaluation."""


def load_callbacks(specs: Sequence[str]) -> list[type[Callback]]:
    """Import the classes listed in `job.callbacks`.

    Raises:
        ConfigError: A class can't be loaded.
    """
    return [load_class("job.callbacks", spec, Callback) for spec in specs]


class Callbacks:
    """Dispatches to all callbacks of one process.

    Args:
        specs: The value of `job.callbacks`.
        run_dir: The run directory.

    Raises:
        ConfigError: A class can't be loaded.
    """

    def __init__(self, specs: Sequence[str], run_dir: Path) -> None:
        self._classes = load_callbacks(specs)
        self._run_dir = run_dir
        self._active: list[Callback] | None = None

    def __bool__(self) -> bool:
        return bool(self._classes)

    def on_step(self, step: Step) -> None:
        """Pass a committed step to every callback."""
        self._dispatch(lambda callback: callback.on_step(step))

    def on_evaluation(self, evaluation: Evaluation) -> None:
        """Pass a read-only copy of an evaluation to every callback."""
        frozen = Evaluation(evaluation.step, MappingProxyType(dict(evaluation.values)))
        self._dispatch(lambda callback: callback.on_evaluation(frozen))

    def _dispatch(self, call: Callable[[Callback], None]) -> None:
        if self._active is None:  # instantiated lazily, so that only the process that calls them creates them
            instances = [_call_guarded(cls.__name__, lambda cls=cls: cls(self._run_dir)) for cls in self._classes]
            self._active = [callback for callback in instances if callback is not None]
        for callback in list(self._active):
            if _call_guarded(type(callback).__name__, lambda callback=callback: call(callback) or True) is None:
                self._active.remove(callback)


def _call_guarded[T](name: str, call: Callable[[], T]) -> T | None:
    """Call user code and return its result. If it raises, log a warning and return None."""
    with preserve_global_state():
        try:
            return call()
        except (Exception, SystemExit) as e:
            frame = traceback.extract_tb(e.__traceback__)[-1]
            error = " ".join(f"{type(e).__name__}: {e}".split())
            logger.warning(
                f"outlast: callback {name} was disabled: {frame.filename}:{frame.lineno}: {error}", extra=STDERR
            )
            return None


@contextmanager
def preserve_global_state() -> Iterator[None]:
    """Restore, on exit, the global state that affects numerics."""
    rng = RngState()
    dtype = torch.get_default_dtype()
    grad = torch.is_grad_enabled()
    threads = torch.get_num_threads()
    device = torch.get_default_device()
    precision = torch.get_float32_matmul_precision()
    deterministic = torch.are_deterministic_algorithms_enabled(), torch.is_deterministic_algorithms_warn_only_enabled()
    anomaly = torch.is_anomaly_enabled(), torch.is_anomaly_check_nan_enabled()
    autocast = {kind: torch.is_autocast_enabled(kind) for kind in ("cpu", "cuda")}
    try:
        yield
    finally:
        for kind, on in autocast.items():
            torch.set_autocast_enabled(kind, on)
        torch.set_anomaly_enabled(*anomaly)
        torch.use_deterministic_algorithms(deterministic[0], warn_only=deterministic[1])
        torch.set_float32_matmul_precision(precision)
        if torch.get_default_device() != device:
            torch.set_default_device(None if device.type == "cpu" else device)
        if torch.get_num_threads() != threads:
            torch.set_num_threads(threads)
        torch.set_grad_enabled(grad)
        torch.set_default_dtype(dtype)
        rng.restore()
