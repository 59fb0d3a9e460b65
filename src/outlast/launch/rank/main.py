"""The entry point of every rank that the launcher starts, for a user's program and for a trainer class."""

import pkgutil
from functools import partial
from typing import Any

from outlast.config.context.launch_context import launch_context
from outlast.config.context.rank_plan import RankPlan
from outlast.config.settings import Settings, config_from_dict
from outlast.config.trainer_entry_points import PARSE_CONFIG, RANK_ENTRY


def main(values: dict[str, Any]) -> int:
    """Run a rank, given its plan as JSON, and return the exit code. `SystemExit` propagates."""
    return run_plan(read_plan(values))


def read_plan(values: dict[str, Any]) -> RankPlan:
    """Parse the plan that the launcher has sent."""
    parse_config = partial(config_from_dict, Settings) if values["program"] else pkgutil.resolve_name(PARSE_CONFIG)
    return RankPlan.from_dict(values, parse_config)


def run_plan(plan: RankPlan) -> int:
    """Run a rank, and return the exit code."""
    if plan.program:
        from outlast.launch.rank.script_rank import run_script  # a trainer class needs none of a script's supervision

        return run_script(plan)
    launch_context.adopt(plan)
    return pkgutil.resolve_name(RANK_ENTRY)(plan.config, plan.incarnation)
