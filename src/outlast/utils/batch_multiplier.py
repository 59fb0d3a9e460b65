"""`--data-parallel`, which multiplies the microbatches of a step as DDP's world size does."""

import os

from outlast.errors import ConfigError
from outlast.utils.messages.startup_notices import StartupNotice

DATA_PARALLEL = "OUTLAST_DATA_PARALLEL"
"""Environment variable that holds the run's `--data-parallel` in a rank and its child processes."""
BATCH_MULTIPLIER = "OUTLAST_BATCH_MULTIPLIER"
"""The same for `ScriptStart.batch_multiplier`, which only a stored run can have."""


def data_parallel() -> int | None:
    """Return the N of the run's `--data-parallel N`, or None if it has none.

    Raises:
        ConfigError: The environment variable isn't a positive integer.
    """
    return _read_count(DATA_PARALLEL)


def batch_multiplier() -> int:
    """Return the factor by which this process multiplies a script's microbatches per step.

    Raises:
        ConfigError: The environment variable isn't a positive integer.
    """
    return data_parallel() or _read_count(BATCH_MULTIPLIER) or 1


def get_data_parallel_size() -> int:
    """Return the N of `outlast launch --data-parallel N`, which takes the place of DDP's world size.

    A script can call this at any time, for example to scale its learning rate or to size its schedule. Without that
    option, it returns the number of ranks per group. Without a launcher, it returns 1.

    Don't use it to split data by rank. Each group must be able to read all samples, so that needs the group's own
    world size.

    Example:
        This needs a loader that has all batches. If it is split among several ranks of a group, first multiply its
        length by their number.

        ```python
        steps_per_epoch = math.ceil(len(loader) / outlast.get_data_parallel_size())
        ```
    """
    return batch_multiplier()


def multiplier_flag() -> str:
    """Return the option that multiplies this run's batch, such as `--data-parallel 4`."""
    return f"--data-parallel {batch_multiplier()}"


def _read_count(variable: str) -> int | None:
    text = os.environ.get(variable)
    if text and not (text.isascii() and text.isdigit() and len(text) < 10 and int(text)):
        raise ConfigError(f"{variable}={text!r}: expected a positive integer, such as the number of groups")
    return int(text) if text else None


def batch_size_notices(
    microbatches: int, samples: int | None, workers: int, has_default_batch: bool, epoch_steps: int = 0
) -> list[str]:
    """Return the lines that report a multiplied batch size, and ranks that have no microbatch to compute.

    Args:
        microbatches: The microbatches per step, after multiplying.
        samples: The samples per microbatch, if known.
        workers: The number of groups times their ranks.
        has_default_batch: Whether the user has left out `--data-parallel`. Otherwise, idle ranks are meant as spares.
        epoch_steps: The steps per epoch, if the script may have derived a schedule from its loader's length.
    """
    lines = list[str]()
    if batch_multiplier() > 1:
        size = f" of {samples} samples: the global batch size is {microbatches * samples}" if samples else ""
        size += (
            f"; an epoch has {epoch_steps} steps, so use that instead of len(loader) in a scheduler"
            if epoch_steps
            else ""
        )
        message = f"{multiplier_flag()}: each step has {microbatches} microbatches{size}"
        lines.append(StartupNotice("multiplied_batch", message))
    if microbatches < workers and has_default_batch:
        noun = "microbatches" if microbatches > 1 else "microbatch"
        message = (
            f"warning: a step has {microbatches} {noun} for {workers} processes, so {workers - microbatches} of them "
            f"will be idle; to use all, start a new run with --data-parallel {workers}, which multiplies the global "
            "batch size as DDP does"
        )
        lines.append(StartupNotice("idle_groups", message))
    return lines
