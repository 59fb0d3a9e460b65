"""Spells the options in a message as the program takes them: as flags, or as arguments. Imports no torch."""

from collections.abc import Iterable

from outlast.config.context.launch_context import launch_context
from outlast.config.sources.script_options import allow_change_option

OWN_RESUME_REMEDY = "To run it without checkpoints, with restarts and stored files, pass --own-resume"
ONE_HOST_REMEDY = "needs a single host: omit --nnodes, or let each rank call the training function, as under torchrun"


def option(name: str, value: int | list[str]) -> str:
    """Return how to pass an argument of `outlast.run` or `survive`, such as `check=False`."""
    if not launch_context.is_unmodified:
        return f"{name}={value!r}"
    values = value if isinstance(value, list) else [str(value).lower()]
    return f"--survive {','.join(f'{name}={each}' for each in values)}"


def training() -> str:
    """Return what a message calls the place at which the program's training begins."""
    return "the training loop" if launch_context.is_unmodified else "outlast.run"


def allow_change(names: Iterable[str]) -> str:
    """Return how a script resumes although these entries of its fingerprint differ."""
    return allow_change_option(names, launch_context.is_launched)
