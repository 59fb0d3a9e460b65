"""The options of a script's launch, without the launch."""

from collections.abc import Sequence

from outlast.config.sources.parser import Sources
from outlast.config.sources.script_settings import with_survive_settings
from outlast.launch.command_line.options import LaunchOptions
from outlast.launch.script import read_options


def read_script_options(args: Sequence[str], has_mesh: bool = False) -> LaunchOptions:
    """Return the options that `outlast launch SCRIPT.py ARGS` has."""
    return read_options(with_survive_settings(Sources.from_args(args)), has_mesh)
