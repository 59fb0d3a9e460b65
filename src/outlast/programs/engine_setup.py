"""Passes what the global `launch_context` knows to an engine, which doesn't read it."""

from collections.abc import Collection

from outlast.config.context.launch_context import launch_context
from outlast.config.context.placement import Local
from outlast.core.engine import factory
from outlast.core.engine.engine import Engine
from outlast.core.engine.interfaces import Coordinator
from outlast.core.events.rollback_log import Rollback
from outlast.core.launcher import Launcher
from outlast.launch.outputs.restarts.hooks import rank_files
from outlast.programs.records.program_record import record_program


def describe_launcher() -> Launcher:
    """Return what an engine must know of this process's launcher."""
    plan = launch_context.plan
    hooks = None
    if plan.outputs:
        from outlast.launch.outputs import hooks  # only a run with a store loads its code

    return Launcher(
        has_started_program=launch_context.is_launched,
        runs_all_groups=plan.has_single_launcher,
        has_other_hosts=not isinstance(plan.placement, Local),
        has_unknown_groups=plan.has_unknown_groups,
        is_in_pool=plan.is_in_pool,
        shares=launch_context.shares,
        outputs=hooks,
        files=rank_files(),
        finished_step=_finished_step,
        record_program=record_program,
    )


def _finished_step(store: str, checkpoint_steps: Collection[int], rollbacks: Collection[Rollback]) -> int | None:
    from outlast.launch.outputs.finished import read_finished_step  # only a run with a store loads its code

    return read_finished_step(store, checkpoint_steps, rollbacks)


def make_coordinator(engine: Engine) -> Coordinator:
    """Return the coordinator of a replay or a rehearsal, or else the one that the settings select."""
    return (launch_context.make_coordinator or factory.make_coordinator)(engine)
