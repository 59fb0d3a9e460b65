"""Import of grain, kept separate so that it can be deferred: it is half the startup time of `outlast launch`."""

import contextlib
import logging
from collections.abc import Iterator

from absl import logging as absl_logging


@contextlib.contextmanager
def _without_jax_warning() -> Iterator[None]:
    """Suppress only grain's import-time warning that its profiler needs jax, which outlast doesn't use.

    Emitting the warning would also configure the root logger, turning a script's `logging.basicConfig` into a no-op.
    """

    def is_other(record: logging.LogRecord) -> bool:
        return "jax profiler" not in record.getMessage()

    logger = absl_logging.get_absl_logger()
    handlers = [*logging.root.handlers]
    logger.addFilter(is_other)
    try:
        yield
    finally:
        logger.removeFilter(is_other)
        logging.root.handlers[:] = handlers


with _without_jax_warning():
    import grain as grain
