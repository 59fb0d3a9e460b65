"""The warning about an option of outlast that stands after `--`, where only the script gets it.

The script may have an option of the same name. So a rank observes what `argparse` does with it, and warns only when
the script begins to train, or exits before that.
"""

import argparse
import sys
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from outlast.config.flags import split_flags
from outlast.config.launch_context import LaunchContext
from outlast.config.rank_plan import RankPlan
from outlast.config.script_settings import IGNORED_SETTINGS, SCRIPT_TYPES
from outlast.config.setting_types import types_of
from outlast.launch.launch_config import LaunchConfig
from outlast.utils.log import logger
from outlast.utils.patching import replaced
from outlast.utils.rank_env import RankEnv
from outlast.utils.startup_notices import StartupNotice

_DISTINCTIVE = {
    *("checkpoint.store", "alerts.to", "data_parallel", "with_others", "ranks_per_group", "nodes_per_group"),
    *("preemption_notice", "allow_change", "survive", "no_survive"),
}
"""The options that get the warning even if the script doesn't use `argparse`. Others may well be the script's own."""
_OPTIONS = {*_DISTINCTIVE, *SCRIPT_TYPES, *types_of(LaunchConfig)} - {*IGNORED_SETTINGS, "config"}


class _ArgumentWatch:
    """Observes whether a program's parsers accept those of its arguments that outlast has too, but wasn't given."""

    def __init__(self, plan: RankPlan) -> None:
        given = {key for key, origin in plan.origins.items() if origin.is_explicit}
        flags = split_flags(plan.program.args if plan.program else ())
        self._suspects = {flag.name: flag.typed for flag in flags if flag.name in _OPTIONS - given}
        self._accepted, self._left_over = set[str](), set[str]()
        self._patch = ExitStack()

    def start(self) -> None:
        """Begin to observe, if any argument is in doubt."""
        original = argparse.ArgumentParser.parse_known_args

        def parse_known_args(parser: argparse.ArgumentParser, args: Any = None, namespace: Any = None) -> Any:
            args = sys.argv[1:] if args is None else list(args)
            namespace, rest = original(parser, args, namespace)
            self._accepted |= _names(args) - _names(rest)
            self._left_over |= _names(rest)
            return namespace, rest

        if self._suspects:
            self._patch.enter_context(replaced(argparse.ArgumentParser, "parse_known_args", parse_known_args))

    def finish(self) -> list[str]:
        """Stop observing, and return the warning if there is one. Later calls return none."""
        self._patch.close()
        unused = (_DISTINCTIVE | self._left_over) - self._accepted
        flags = ", ".join(typed for name, typed in self._suspects.items() if name in unused)
        self._suspects = {}
        line = f"warning: only the script gets {flags} after `--`; put outlast's options before `--`"
        return [line] if flags else []


@contextmanager
def watching_arguments(context: LaunchContext) -> Iterator[None]:
    """Context manager for running the program of a process's plan."""
    watch = _ArgumentWatch(context.plan)
    context.take_warnings = watch.finish
    watch.start()
    try:
        yield
    except SystemExit as e:
        is_usage_error = e.code == 2
        for line in watch.finish() if is_usage_error and RankEnv.from_env().rank == 0 else ():
            logger.warning(StartupNotice("ignored_setting", line))
        raise
    finally:
        watch.finish()


def _names(args: Iterable[object]) -> set[str]:
    return {flag.name for flag in split_flags([str(arg) for arg in args])}
