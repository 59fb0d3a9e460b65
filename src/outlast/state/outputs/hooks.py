"""What a rank does about the outputs at points of the run. Each call does nothing unless its launcher copies them."""

import time
from collections.abc import Callable
from contextlib import suppress

from outlast.config import Settings
from outlast.config.launch_context import launch_context
from outlast.events import rollback_log
from outlast.state.outputs.index import OutputIndex, describe_lost, withdraw
from outlast.state.outputs.journal import Journal, leads, note
from outlast.state.outputs.restore import restore_files, restore_logs
from outlast.state.outputs.selection import path_of
from outlast.state.outputs.transfer import copy_files, copy_logs, update_index, version_of
from outlast.state.storage.remote_fs import RemoteFS, describe_error
from outlast.state.storage.script_arguments import warn_of_other_arguments
from outlast.utils.background import run_briefly, run_cancellable
from outlast.utils.formatting import join_some, pluralize
from outlast.utils.log import logger

CHECKPOINT_WAIT_S = 10.0
"""How long a checkpoint's upload waits for the files that were written before it."""
URGENT_WAIT_S = 3.0
"""The same for the last checkpoint, which may have little time."""
FOLLOWER_NOTE_S = 10.0
"""The interval at which a host that writes no checkpoints notes the step, so that a rollback can discard its files."""

_process_started_ns: int | None = None
_step_noted_at = time.monotonic()


def on_process_start() -> None:
    """Note that this rank is about to run the program."""
    global _process_started_ns
    _process_started_ns = time.time_ns()


def on_start(config: Settings, step: int, is_cancelled: Callable[[], bool]) -> None:
    """Bring this host's files to the step at which a group has been accepted, and compare the script's arguments."""
    if journal := Journal.of_this_rank():
        records, rollbacks = journal.read(), rollback_log.read_all(journal.run_dir)
        known = records["step"][max(records["step"])][1] if records["step"] else []
        if {rollback.machine for rollback in rollbacks} - {*known}:
            # All groups have restarted since the rollback, so what this one has written before training is valid.
            note_step(step, _process_started_ns)
        elif step:
            note_step(step)
        journal.note("start")
        if withdrawn := run_briefly(lambda: withdraw(journal.store, rollbacks), 120.0):
            logger.info(f"the rollback has withdrawn the later outputs from the store: {join_some(withdrawn)}")
        restore_logs(journal)
        if step:
            restore_outputs(step, is_cancelled)
    if config.checkpoint.store and (program := launch_context.plan.program):
        warn_of_other_arguments(config.checkpoint.store, program.args, step, bool(config.checkpoint.allow_change))


def restore_outputs(step: int, is_cancelled: Callable[[], bool] = bool) -> None:
    """Download the files that the program has written on other hosts before a step, and name those that are lost."""
    if not (journal := Journal.of_this_rank()) or not launch_context.plan.program:
        return
    if (index := run_briefly(lambda: OutputIndex.read(journal.store))) is None:
        return  # the uploads report the outage
    try:
        restored = run_cancellable(
            lambda: restore_files(journal, index, step, is_cancelled),
            lambda: InterruptedError("this group was asked to stop") if is_cancelled() else None,
        )
    except Exception as e:  # each driver has its own types
        logger.warning(f"warning: the files that the script wrote earlier can't be downloaded: {describe_error(e)}")
        return
    if restored:
        logger.info(f"downloaded {pluralize(len(restored), 'file')} that the script wrote earlier in this run")
    if lost := lost_outputs(journal, index, step):
        logger.warning(describe_lost(lost))


def lost_outputs(journal: Journal, index: OutputIndex, step: float) -> list[str]:
    """Return the outputs from before a step that neither the store nor this host has in their newest version."""
    lost = list[str]()
    for name in index.missing(rollback_log.read_all(journal.run_dir), step):
        version = index.awaited[name]
        if version_of(path_of(journal, name)) != [version.num_bytes, version.mtime_ns]:
            lost.append(name)
    return lost


def on_commit(rank_name: str, is_leader: bool, step: int) -> None:
    """Tell the launcher whether this host's outputs take precedence over those of other hosts."""
    global _step_noted_at
    if note("leads", rank_name, is_leader) and is_leader:
        note_step(step)
    elif not is_leader and time.monotonic() > _step_noted_at + FOLLOWER_NOTE_S:
        _step_noted_at = time.monotonic()
        if (journal := Journal.of_this_rank()) and not leads(journal.read()):
            note_step(step)


def on_taking_the_end(rank_name: str, step: int, has_other_hosts: bool) -> None:
    """Prepare this host for leading the rest of the script, which may read what earlier leaders have written."""
    if has_other_hosts and (journal := Journal.of_this_rank()):
        if not leads(journal.read()):
            on_commit(rank_name, True, step)
        restore_outputs(step)


def note_step(step: int, time_ns: int | None = None) -> None:
    """Record that the files which are written from now on, or from `time_ns` on, come after a step."""
    if journal := Journal.of_this_rank():
        journal.note("step", time_ns, [step, [each.machine for each in rollback_log.read_all(journal.run_dir)]])


def before_checkpoint_upload(is_urgent: bool) -> None:
    """Upload the files that were written before a checkpoint, and list those that take too long.

    The launcher uploads the rest. The driver's errors propagate only if the list can't be written.
    """
    if not (journal := Journal.of_this_rank()):
        return
    with suppress(Exception):  # each driver has its own types
        copy_logs(journal)
    timeout_s = URGENT_WAIT_S if is_urgent else CHECKPOINT_WAIT_S
    deadline = time.monotonic() + timeout_s
    remote = RemoteFS(f"{journal.store}/outputs", is_cancelled=lambda: time.monotonic() > deadline)

    def copy() -> object:
        return copy_files(journal, remote, is_last=False, is_finished=False, timeout_s=timeout_s)

    if run_briefly(copy, timeout_s) is None:
        update_index(journal)
