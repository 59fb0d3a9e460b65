"""How torchtitan's versions configure, build and hold their metric loggers.

Up to 0.4, the config has a flag for each of two loggers, and the metrics processor has one logger that contains them.
Since 0.5, both have a list.
"""

import functools
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any, NamedTuple

from outlast.titan.internals import SINCE_05, metrics_module
from outlast.utils.patching import assigned, replaced

LOG = "log_async" if SINCE_05 else "log"
"""The method of the metrics processor to which `train_step` passes its metrics."""


class ConfiguredLogger(NamedTuple):
    """A logger that a config asks for."""

    cls: type
    build: Callable[..., Any]
    """Returns a new logger, given `log_dir` as a keyword argument."""
    is_for_one_rank: bool = False
    """Whether `save_for_all_ranks` doesn't apply to it."""


def configured_loggers(config: Any) -> list[ConfiguredLogger]:
    """Return the loggers that a trainer's config asks for."""
    metrics = config.metrics
    module = metrics_module()
    loggers = list[ConfiguredLogger]()
    if SINCE_05:
        for each in metrics.loggers:
            build = functools.partial(each.build, config_dict=config.to_dict(), tag=None)
            loggers.append(ConfiguredLogger(each._owner, build, each.metrics_rank_only))
        return loggers
    if metrics.enable_wandb:
        build = functools.partial(module.WandBLogger, config_dict=config.to_dict())
        loggers.append(ConfiguredLogger(module.WandBLogger, build))
    if metrics.enable_tensorboard:
        loggers.append(ConfiguredLogger(module.TensorBoardLogger, module.TensorBoardLogger))
    return loggers


@contextmanager
def without_loggers(config: Any) -> Iterator[None]:
    """Context manager in which a trainer's config asks for no logger."""
    if SINCE_05:
        with assigned(config.metrics, "loggers", []):
            yield
    else:
        with assigned(config.metrics, "enable_tensorboard", False), assigned(config.metrics, "enable_wandb", False):
            yield


def close_configured_loggers(trainer: Any) -> list[Any]:
    """Close and remove the loggers that a trainer has built from its config. Return those that a script has added."""
    processor = trainer.metrics_processor
    classes = {each.cls for each in configured_loggers(trainer.config)}
    if SINCE_05:
        loggers = processor.loggers
    elif type(processor.logger) is metrics_module().LoggerContainer:
        loggers = processor.logger._loggers
    else:
        return [processor.logger]
    for each in [each for each in loggers if type(each) in classes]:
        each.close()
        loggers.remove(each)
    return loggers


def logging_to(processor: Any, logger: Any) -> AbstractContextManager[Any]:
    """Return a context manager in which a metrics processor has only the given logger."""
    return replaced(processor, "loggers", [logger]) if SINCE_05 else replaced(processor, "logger", logger)


def flush(processor: Any) -> None:
    """Pass a step's metrics to the loggers. Since 0.5 they would wait for the next step, and a kill would lose them."""
    if SINCE_05:
        processor.flush()
