"""`outlast download`, which fetches a run's outputs or a checkpoint's weights from its store, on any system."""

import re
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path

from outlast.config.launch_context import training_location
from outlast.config.store_urls import check_store
from outlast.errors import EXIT_FAILED, EXIT_OK, UserError, report_exit
from outlast.state.outputs.finished import finished_step
from outlast.state.outputs.index import INDEX, OutputIndex, describe_lost, pending_rollbacks
from outlast.state.outputs.log_chunks import fetch_outputs, stored_outputs
from outlast.state.storage import checkpoint_files
from outlast.state.storage.checkpoint_store import CheckpointStore
from outlast.state.storage.remote_fs import RemoteFS, explain_read_errors
from outlast.utils.background import run_briefly
from outlast.utils.cli_args import Parser
from outlast.utils.formatting import join_some, pluralize
from outlast.utils.log import logger
from outlast.utils.plain_text import escape_controls

MAX_LISTED = 20
"""The most files that are named for each reason for which the store lacks some."""


def download_command(args: Sequence[str]) -> int:
    """Run `outlast download`, and return the exit code."""
    parser = Parser("outlast download", description="Fetch the files that a run has written, from its store.")
    parser.add_argument("store", metavar="STORE", help="the run's checkpoint.store")
    parser.add_argument("directory", metavar="DIR", type=Path, help="a new or empty directory")
    parser.add_argument("--weights", action="store_true", help="fetch a checkpoint's weights as model.safetensors")
    parser.add_argument("--step", type=int, help="the checkpoint's step, which implies --weights (default: the newest)")
    parsed = parser.parse_args(args)
    wants_weights = parsed.weights or parsed.step is not None
    check_store("STORE", parsed.store)
    store, remote, directory = CheckpointStore(parsed.store), RemoteFS(parsed.store), parsed.directory
    if directory.exists() and (not directory.is_dir() or any(directory.iterdir())):
        raise UserError(f"{directory} already exists: expected a new or empty directory")
    with explain_read_errors(store.address):
        objects = {name.removeprefix("outputs/"): size for name, size in remote.files("outputs").items()}
        steps, stored = store.valid_steps(), {*objects}
        index, rollbacks = OutputIndex.read(store.address), store.rollbacks()
        stored -= index.discarded(stored, pending_rollbacks(store.address, rollbacks), steps).keys()
    if not (steps or stored):
        raise UserError(f"{store.address} has no outputs and no checkpoint: expected a run's checkpoint.store")
    if wants_weights and run_briefly(CheckpointStore(later := training_location(store.address, 2)).valid_steps):
        logger.warning(f"warning: these are the weights of the program's first training; its second is in {later}")
    last_step = finished_step(stored, steps)
    newest, is_finished = last_step or max(steps, default=0), last_step is not None
    try:
        directory.mkdir(parents=True, exist_ok=True)
        staging = tempfile.TemporaryDirectory(dir=directory)  # so that an interruption leaves no truncated file
    except OSError as e:
        raise UserError(f"cannot write to {directory}: {e.strerror}; choose another directory") from None
    with staging as staged, explain_read_errors(store.address):
        if wants_weights:
            what = _fetch_weights(store, steps, newest if parsed.step is None else parsed.step, Path(staged))
        else:
            what = _fetch_outputs(store.address, {name: objects[name] for name in stored}, Path(staged))
        for path in [*Path(staged).iterdir()]:
            path.rename(directory / path.name)
    logger.info(f"downloaded {what} to {directory}")
    if not wants_weights:
        _list_left_out(index.left_out_by_reason(stored), store.address)
        _warn_of_aliases(index.directory_aliases(stored), directory)
    if not is_finished:
        message = "the run hasn't finished, or hasn't copied its last outputs"
        if steps:
            message += f"; its newest checkpoint is of step {newest}"
            if not wants_weights:
                message += ", whose weights --weights fetches"
        report_exit(f"{message}; if no host is running, repeat the launch")
    if not wants_weights and (lost := index.missing(rollbacks, newest)):
        logger.warning(describe_lost(lost))
        return EXIT_FAILED
    return EXIT_OK if is_finished or wants_weights else EXIT_FAILED


def _list_left_out(left_out: Mapping[str, Sequence[str]], store: str) -> None:
    for reason, names in left_out.items():
        rest = f"; {store}/{INDEX} lists all" if len(names) > MAX_LISTED else ""
        logger.info(escape_controls(f"not in the store ({reason}): {join_some(names, MAX_LISTED)}{rest}"))


def _warn_of_aliases(aliases: list[list[str]], directory: Path) -> None:
    for names in aliases:
        logger.warning(
            f"warning: {' and '.join(str(directory / name) for name in names)} hold files of one directory, because "
            "the run was launched from several working directories: look for the newest files in each"
        )


def _fetch_outputs(store: str, objects: Mapping[str, int], directory: Path) -> str:
    outputs = stored_outputs(objects)
    for name in sorted(outputs):
        if directory.resolve() not in (directory / name).resolve().parents:
            logger.warning(f"warning: skipping {name!r}, which would be outside the directory")
            del outputs[name]

    def move(name: str, file: Path) -> None:
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        file.replace(directory / name)

    fetch_outputs(RemoteFS(f"{store}/outputs"), outputs, directory, move)
    return pluralize(len(outputs), "file")


def _fetch_weights(store: CheckpointStore, steps: list[int], step: int, directory: Path) -> str:
    if step not in steps:
        available = ", ".join(map(str, reversed(steps))) or "none"
        raise UserError(f"{store.address} has no checkpoint of step {step}; available steps: {available}")
    import torch
    from safetensors.torch import save_file

    from outlast.state.checkpoint.state_dict import SavedCheckpoint

    with tempfile.TemporaryDirectory(dir=directory) as run_dir:
        (path := checkpoint_files.checkpoint_path(run_dir, step)).mkdir(parents=True)
        if problems := store.fetch_into(path, step, lambda _: None):
            raise UserError(f"the checkpoint is damaged: {problems[0]}; choose another with --step")
        saved = SavedCheckpoint.read(run_dir, step)
        # With a mesh, rank 0 stands for replicas that differ.
        layout = {name: each for name, each in saved.layout().items() if re.match(r"(rank0/|stage\d+/)?model\.", name)}
        weights = {name: torch.empty(shape, dtype=dtype, device="cpu") for name, (shape, dtype) in layout.items()}
        saved.read_into(weights)
    weights = {re.sub(r"^(rank0/)?model\.", "", name): tensor for name, tensor in weights.items()}
    save_file(weights, directory / "model.safetensors", {"format": "pt"})
    return f"the model of step {step} ({pluralize(len(weights), 'tensor')}; a checkpoint may omit frozen ones)"
