"""The I/O of a change of leader: what a leaving leader stores, and which checkpoints its peers can return to.

`protocol/leadership.py` makes the decisions.
"""

import time

from outlast.core.engine.engine import Engine
from outlast.core.events import has_events
from outlast.core.replication.protocol.member_info import OUT_OF_REACH

MIN_UPLOAD_S = 2.0
"""The time that a leaving leader's files get even if its checkpoint needs the rest of the grace period."""


def can_return_to_checkpoints(engine: Engine, leader: str) -> bool:
    """Return whether this group's run could go back to a checkpoint of a leader. All ranks call this together."""
    settings = engine.config.checkpoint
    is_shared = bool(settings.store) or engine.ranks.first(bool(leader) and has_events(engine.run_dir, leader))
    return settings.enable and engine.sync.is_synchronous and is_shared


def find_complete_checkpoint(engine: Engine, leader: str) -> int | None:
    """Return the `step` of an `effects.CompleteCheckpoint`. All ranks call this together."""
    if not can_return_to_checkpoints(engine, leader):
        return OUT_OF_REACH
    return engine.ranks.wait_first(lambda: _newest_complete_step(engine))


def _newest_complete_step(engine: Engine) -> int | None:
    store = engine.checkpoints.store
    if store and not store.refresh(max_age_s=0.0):
        return None
    step = engine.checkpoints.loader.newest_step_until(engine.total_steps)
    # After the last step, the leader may be running the rest of the script while its launcher uploads the model.
    if (outputs := engine.launcher.outputs) and step < engine.total_steps:
        while step and not (is_complete := outputs.is_complete_checkpoint(step)):
            if is_complete is None:
                return None
            step = engine.checkpoints.loader.newest_step_until(step - 1)
    return step


def hand_over(engine: Engine, is_left_out: bool) -> bool:
    """Perform `effects.HandOver`. All ranks call this together."""
    main_process = engine.workload.main_process
    if is_left_out and engine.ranks.first(main_process.is_irreplaceable) and _has_committed_state(engine):
        engine.checkpoints.save_now(engine.step, engine.checkpoint_state)
    if (outputs := engine.launcher.outputs) and engine.launcher.has_other_hosts:
        engine.ranks.wait_first(lambda: outputs.store_for_next_leader(_time_for_files_s(engine)))
    return engine.ranks.first(main_process.report() is not None)


def _has_committed_state(engine: Engine) -> bool:
    is_step_open = engine.plan is not None and engine.plan.number > engine.step
    is_intact = not is_step_open or engine.workload.has_committed_state()
    return engine.sync.is_synchronous and not engine.ranks.any(not is_intact)


def _time_for_files_s(engine: Engine) -> float:
    """Return how long the files may take, so that the checkpoint keeps half of the grace period or what it needs."""
    stop = engine.stop
    remaining_s = min(stop.grace_s, stop.deadline - time.monotonic())
    reserved_s = max(stop.grace_s / 2, engine.checkpoints.cost.save_s)
    # A second of the leader's half is left for its last report.
    return max(remaining_s - reserved_s - 1.0, min(MIN_UPLOAD_S, remaining_s / 4))
