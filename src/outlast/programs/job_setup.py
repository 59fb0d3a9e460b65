"""Describes the job of a user's program for `Engine.resume`, and checks its code after that."""

import os
from collections.abc import Callable, Mapping
from dataclasses import asdict
from pathlib import Path
from typing import Any

from outlast.config.context.launch_context import launch_context
from outlast.config.sources.torchtitan_args import is_torchtitan_train
from outlast.config.store_urls import first_location, training_location
from outlast.core.engine.engine import Engine
from outlast.core.run_dir import checkpoint_files
from outlast.core.run_dir.job_description import FILE, Job, JobEntry
from outlast.errors import UserError
from outlast.launch.outputs.input_files import input_files_of
from outlast.launch.outputs.journal import Journal
from outlast.programs.records.script_arguments import argument_entries, portable_path
from outlast.programs.records.script_sources import check_sources
from outlast.utils.background import run_briefly
from outlast.utils.files.own_writes import own_writes
from outlast.utils.messages.credentials import redact
from outlast.utils.user_program import running_program
from outlast.utils.user_sources import imported_user_files


def describe_job(engine: Engine, describe_datasets: Callable[[], Mapping[str, JobEntry]]) -> Job | None:
    """Return the job as rank 0 sees it, or None if nothing is known of it. All ranks call this together.

    Args:
        engine: The training's engine.
        describe_datasets: Returns the entries for what the fingerprint doesn't have of the datasets.
    """
    if launch_context.make_coordinator:  # a replay or a rehearsal, which changes no run
        return None
    program = launch_context.plan.program
    # torchtitan's arguments only fill in its config, which the fingerprint has.
    has_arguments = bool(program and not is_torchtitan_train(program))

    def describe() -> dict[str, dict[str, Any]]:
        # A training may fill a dataset's cache, which stays empty in a restart that skips that training.
        has_trained = launch_context.training > 1 or bool(launch_context.finished_dirs)
        entries = {} if has_trained else dict(describe_datasets())
        if program and has_arguments:
            with own_writes():
                entries |= _input_entries(program.args)
        return {key: asdict(entry) for key, entry in entries.items()}

    entries = engine.ranks.first(describe() if engine.ranks.rank == 0 else {})
    if not (entries or has_arguments):
        return None
    return Job({key: JobEntry(**fields) for key, fields in entries.items()}, has_arguments)


def check_code(engine: Engine, unused_changes: str = "") -> None:
    """Record or compare the program's code, once the engine has resumed. All ranks call this together.

    Args:
        engine: The training's engine.
        unused_changes: Describes the allowed changes that the user may expect to extend a finished run, but don't.

    Raises:
        UserError: The run is finished, and the script has been changed since it exited with 0.
    """
    settings = engine.config.checkpoint
    error = ""
    if engine.ranks.rank == 0 and not engine.is_replay:
        address = settings.store or str(engine.run_dir)
        is_finished = engine.step >= engine.total_steps
        is_restart = has_finished_in_launch(engine)
        try:
            check_sources(address, engine.step, is_finished, is_restart, settings.allow_change, unused_changes)
        except UserError as e:
            error = str(e)
    error = engine.ranks.first(error)
    if error:
        raise UserError(error)


def has_finished_in_launch(engine: Engine) -> bool:
    """Return whether another process of this launch has marked the run as finished."""
    marker = checkpoint_files.done_marker(engine.run_dir) or {}
    return launch_context.plan.is_during_launch(marker.get("time_s", 0))


def has_checkpoint(training: int) -> bool:
    """Return whether the program's training with a given number has a checkpoint, here or in the store."""
    run_dir = training_location(launch_context.config.job.run_dir, training)
    if run_dir and checkpoint_files.checkpoint_steps(run_dir):
        return True
    if not (store := training_location(first_location(launch_context.store_for({})), training)):
        return False
    from outlast.core.store.checkpoint_store import CheckpointStore  # only a run with a store loads its code

    return bool(run_briefly(lambda: CheckpointStore(store).valid_steps()))


def _input_entries(args: tuple[str, ...]) -> dict[str, JobEntry]:
    """Return the entries of the program's arguments, and of the files that it has read."""
    program, cwd = running_program()
    journal = Journal.of_this_program()
    if not (journal and program):
        return argument_entries(args, cwd, is_written=lambda path: False)
    files = input_files_of(journal)
    is_written = files.written_by_run()
    entries = argument_entries(args, cwd, is_written)
    # Code may be edited, and has its own rules; see `script_sources`.
    code = {os.path.realpath(file) for file in (*imported_user_files(), program.target)}
    for path, forms in files.forms().items():
        if not (is_written(path) or os.path.realpath(path) in code):
            name = portable_path(path, cwd, program.module_root or str(Path(program.target).parent))
            entries[FILE + redact(name)] = JobEntry(forms)
    return entries
