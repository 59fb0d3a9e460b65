"""The warning about an option of outlast that stands after `--`, where only the script gets it.

In `outlast launch train.py -- --checkpoint.store URL`, outlast never sees the store, and a script that ignores unknown
arguments trains without it. But the script may have an option of the same name, which deserves no warning.

So a rank observes what `argparse` does with each such flag. It warns if no parser has accepted the flag, and either a
parser has left it over or its name is unmistakably outlast's. The script may have several parsers, so the decision
waits until it begins to train, or exits with a usage error.
"""

import argparse
import sys
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from outlast.config.context.launch_context import LaunchContext
from outlast.config.context.rank_plan import RankPlan
from outlast.config.sources.flags import split_flags
from outlast.config.sources.script_settings import IGNORED_SETTINGS, SCRIPT_TYPES
from outlast.config.sources.setting_types import types_of
from outlast.launch.command_line.launch_config import LaunchConfig
from outlast.utils.messages.log import logger
from outlast.utils.messages.startup_notices import StartupNotice
from outlast.utils.patching import replaced
from outlast.utils.processes.rank_env import RankEnv

_DISTINCTIVE_OPTIONS = {
    "checkpoint.store",
    "alerts.to",
    "data_parallel",
    "with_others",
    "ranks_per_group",
    "nodes_per_group",
    "preemption_notice",
    "allow_change",
    "survive",
    "no_survive",
    "own_resume",
}
"""The options that get the warning even if the script doesn't use `argparse`. Others may well be the script's own."""
_ALL_OPTIONS = {*_DISTINCTIVE_OPTIONS, *SCRIPT_TYPES, *types_of(LaunchConfig)}
_WATCHED_OPTIONS = _ALL_OPTIONS - {*IGNORED_SETTINGS, "config"}
_ARGPARSE_USAGE_ERROR = 2
"""The exit code with which `argparse` rejects a command line."""


def _suspect_flags(plan: RankPlan) -> dict[str, str]:
    """Return the script's flags that outlast has too, but wasn't given: each one's name -> how the user typed it."""
    given_to_outlast = {key for key, origin in plan.origins.items() if origin.is_explicit}
    not_given = _WATCHED_OPTIONS - given_to_outlast
    script_args = plan.program.args if plan.program else ()
    return {flag.name: flag.typed for flag in split_flags(script_args) if flag.name in not_given}


class _ArgumentWatch:
    """Observes whether a program's parsers accept its suspect flags, by wrapping `parse_known_args`."""

    def __init__(self, plan: RankPlan) -> None:
        self._suspects = _suspect_flags(plan)
        self._accepted = set[str]()
        self._left_over = set[str]()
        self._patch = ExitStack()

    def start(self) -> None:
        """Begin to observe, if any argument is in doubt."""
        original = argparse.ArgumentParser.parse_known_args

        def parse_known_args(parser: argparse.ArgumentParser, args: Any = None, namespace: Any = None) -> Any:
            args = sys.argv[1:] if args is None else list(args)
            namespace, rest = original(parser, args, namespace)
            self._accepted |= _flag_names(args) - _flag_names(rest)
            self._left_over |= _flag_names(rest)
            return namespace, rest

        if self._suspects:
            self._patch.enter_context(replaced(argparse.ArgumentParser, "parse_known_args", parse_known_args))

    def finish(self) -> list[str]:
        """Stop observing, and return the warning if there is one. Later calls return none."""
        self._patch.close()
        misplaced = [typed for name, typed in self._suspects.items() if self._is_misplaced(name)]
        self._suspects = {}
        if not misplaced:
            return []
        flags = ", ".join(misplaced)
        return [f"warning: only the script gets {flags} after `--`; put outlast's options before `--`"]

    def _is_misplaced(self, name: str) -> bool:
        if name in self._accepted:
            return False
        return name in self._left_over or name in _DISTINCTIVE_OPTIONS


@contextmanager
def watching_arguments(context: LaunchContext) -> Iterator[None]:
    """Context manager in which the user's program runs, while its handling of the suspect flags is observed."""
    watch = _ArgumentWatch(context.plan)
    context.take_warnings = watch.finish  # called when training begins
    watch.start()
    try:
        yield
    except SystemExit as e:
        if e.code == _ARGPARSE_USAGE_ERROR and RankEnv.from_env().rank == 0:
            for line in watch.finish():
                logger.warning(StartupNotice("ignored_setting", line))
        raise
    finally:
        watch.finish()


def _flag_names(args: Iterable[object]) -> set[str]:
    """Return the names of the flags among some arguments."""
    return {flag.name for flag in split_flags([str(arg) for arg in args])}
