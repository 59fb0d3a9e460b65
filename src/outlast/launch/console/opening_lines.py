"""The lines with which a launch begins: what it runs, and how to follow it."""

import shlex
from collections.abc import Iterator
from pathlib import Path

from outlast.config.context.placement import Local
from outlast.config.store_urls import absolute_location, is_folder
from outlast.launch.command_line.options import LaunchOptions
from outlast.launch.helpers.job_lighthouse import JobLighthouse
from outlast.utils.messages.formatting import pluralize


def opening_lines(options: LaunchOptions, run_dir: Path, store: str, lighthouse: JobLighthouse) -> Iterator[str]:
    """Yield the first lines of a launch whose lighthouse has been started. `store` may be ""."""
    yield _describe_launch(options, run_dir, lighthouse)
    if store and is_folder(store):
        yield (
            f"the store {absolute_location(store)} is a local directory, not a bucket: it outlives this host "
            "only if it is on a persistent or shared file system"
        )
        yield f"to follow the run: outlast watch {shlex.quote(store)}"
    elif store:
        yield f"to follow the run from any host: outlast watch {shlex.quote(store)}"


def _describe_launch(options: LaunchOptions, run_dir: Path, lighthouse: JobLighthouse) -> str:
    """Return the launch's first line. It omits a lighthouse that only serves this launcher's one group."""
    each = f" of {options.ranks} ranks" if options.ranks > 1 else ""
    if options.nodes > 1:
        each += f" on {options.nodes} hosts"
        if options.groups > 1:
            each += " each"
    line = f"{pluralize(options.groups, 'group')}{each}, run directory {run_dir}"
    if options.groups == 1 and isinstance(options.placement, Local) and lighthouse.runs_here:
        return line
    return f"{line}, lighthouse {lighthouse}"
