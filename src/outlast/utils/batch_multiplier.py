"""`outlast launch --batch-multiplier`, which multiplies the microbatches of a step as DDP's world size does."""

import os

from outlast.errors import ConfigError
from outlast.utils.startup_notices import IDLE_GROUPS, MULTIPLIED_BATCH

BATCH_MULTIPLIER = "OUTLAST_BATCH_MULTIPLIER"
"""Environment variable in which the launcher passes the multiplier to its ranks."""


def batch_multiplier() -> int:
    """Return the factor by which this process multiplies a script's microbatches per step.

    Raises:
        ConfigError: The environment variable isn't a positive integer.
    """
    text = os.environ.get(BATCH_MULTIPLIER) or "1"
    if not (text.isascii() and text.isdigit() and len(text) < 10 and int(text)):
        raise ConfigError(f"{BATCH_MULTIPLIER}={text!r}: expected a positive integer, such as the number of groups")
    return int(text)


def batch_size_notices(microbatches: int, samples: int | None, workers: int, epoch_steps: int = 0) -> list[str]:
    """Return the lines that report a multiplied batch size, and ranks that have no microbatch to compute.

    Args:
        microbatches: The microbatches per step, after multiplying.
        samples: The samples per microbatch, if known.
        workers: The number of groups times their ranks.
        epoch_steps: The steps per epoch, if the script may have derived a schedule from its loader's length.
    """
    lines, multiplier = list[str](), batch_multiplier()
    if multiplier > 1:
        size = f" of {samples} samples: the global batch size is {microbatches * samples}" if samples else ""
        size += f"; an epoch has {epoch_steps} steps, so size per-step schedules by that" if epoch_steps else ""
        lines.append(f"{MULTIPLIED_BATCH} {multiplier}: each step has {microbatches} microbatches{size}")
    if microbatches < workers:
        wanted = -(-workers // (microbatches // multiplier))
        lines.append(
            f"{IDLE_GROUPS} {microbatches} microbatch{'es' * (microbatches > 1)} for {workers} processes, so "
            f"{workers - microbatches} of them will be idle; to use all, start a new run with "
            f"--batch-multiplier {wanted}, which multiplies the global batch size as DDP does"
        )
    return lines
