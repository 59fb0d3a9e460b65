"""`outlast download`, which fetches a run's outputs or a checkpoint's weights from its store, on any system.

A run's hosts may be gone when the user wants its result. The store has the *outputs*, which are copies of the files
that the script wrote, and the checkpoints. The command lists the store, downloads into a temporary directory,
verifies the files, moves them into place, and reports what is missing.

A download of outputs exits with 0 only if the run has finished and none of them is missing or damaged. Weights can be
fetched from a run that is still training.
"""

import argparse
import re
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from outlast.config.store_urls import check_store, training_location
from outlast.core.events.leader_losses import describe_loss
from outlast.core.run_dir import checkpoint_files
from outlast.core.store.checkpoint_store import CheckpointStore
from outlast.core.store.client.remote_fs import explain_read_errors
from outlast.errors import EXIT_FAILED, EXIT_OK, UserError, report_exit
from outlast.launch.outputs.index import INDEX, describe_lost
from outlast.tools.runs.store_listing import StoreListing
from outlast.utils.background import run_briefly
from outlast.utils.messages.cli_args import Parser
from outlast.utils.messages.formatting import join_some, pluralize
from outlast.utils.messages.log import logger
from outlast.utils.messages.plain_text import escape_controls

DAMAGED_SUFFIX = ".damaged"
"""Added to the name of a damaged file, which may still be of use, but must not be loaded by mistake."""
MAX_LISTED = 20
"""The most files that are named for each reason for which the store lacks some."""
_MODEL_TENSOR = re.compile(r"(rank0/|stage\d+/)?model\.")
"""Matches the names of a checkpoint's weights. With a mesh, rank 0 stands for replicas that differ."""


def download_command(args: Sequence[str]) -> int:
    """Run `outlast download`, and return the exit code."""
    parsed = _parse_args(args)
    check_store("STORE", parsed.store)
    store = CheckpointStore(parsed.store)
    directory = parsed.directory
    if directory.exists() and (not directory.is_dir() or any(directory.iterdir())):
        raise UserError(f"{directory} already exists: expected a new or empty directory")
    listing = StoreListing.read(store.address)
    if not (listing.steps or listing.objects):
        raise UserError(f"{store.address} has no outputs and no checkpoint: expected a run's checkpoint.store")
    if parsed.weights or parsed.step is not None:
        step = listing.newest_step if parsed.step is None else parsed.step
        return _download_weights(store, listing, step, directory)
    return _download_outputs(store.address, listing, directory)


def _parse_args(args: Sequence[str]) -> argparse.Namespace:
    parser = Parser("outlast download", description="Fetch the files that a run has written, from its store.")
    parser.add_argument("store", metavar="STORE", help="the run's checkpoint.store")
    parser.add_argument("directory", metavar="DIR", type=Path, help="a new or empty directory")
    parser.add_argument("--weights", action="store_true", help="fetch a checkpoint's weights as model.safetensors")
    parser.add_argument("--step", type=int, help="the checkpoint's step, which implies --weights (default: the newest)")
    return parser.parse_args(args)


def _download_weights(store: CheckpointStore, listing: StoreListing, step: int, directory: Path) -> int:
    """Download the weights of one checkpoint, and return the exit code."""
    second_store = training_location(store.address, 2)
    if run_briefly(CheckpointStore(second_store).valid_steps):
        logger.warning(
            f"warning: these are the weights of the program's first training; its second is in {second_store}"
        )
    with _staging_directory(directory, store.address) as staging:
        description = _fetch_weights(store, listing.steps, step, staging)
    logger.info(f"downloaded {description} to {directory}")
    if not listing.is_finished:
        _report_unfinished(listing, suggests_weights=False)
    return EXIT_OK


def _download_outputs(store: str, listing: StoreListing, directory: Path) -> int:
    """Download the files that the script wrote, report those that are missing, and return the exit code."""
    with _staging_directory(directory, store) as staging:
        num_intact, damaged = _fetch_outputs(listing, staging)
        links = _create_links(listing.index.current_links(), staging)
    logger.info(f"downloaded {pluralize(num_intact, 'file')} to {directory}")
    if listing.predates_hashes:
        logger.info("the store has no hashes for some files, as in releases up to 0.6.0, so they weren't verified")
    names = set(listing.objects)
    _list_left_out(listing.index.left_out_by_reason(names | links), store)
    _warn_of_aliases(listing.index.directory_aliases(names), directory)
    if not listing.is_finished:
        _report_unfinished(listing, suggests_weights=True)
    if listing.lost:
        logger.warning(describe_lost(listing.lost))
    for lacks in listing.lost_with_leader:
        logger.warning(escape_controls(f"warning: {describe_loss(lacks)}"))
    if listing.absent:
        _report_damage(f"the store no longer has {join_some(listing.absent)}, which the run has uploaded")
    if damaged:
        _report_damage(
            f"the store's copy of {join_some(damaged)} differs from what the run has uploaded, and was saved with the "
            f"suffix {DAMAGED_SUFFIX}"
        )
    if listing.index.damaged:
        problem = f"the files can't be verified, because {join_some(listing.index.damaged)} in the store is damaged"
        report_exit(escape_controls(f"{problem}: check them yourself, and then delete that record"))
    has_problem = listing.lost or listing.absent or damaged or listing.index.damaged
    return EXIT_OK if listing.is_finished and not has_problem else EXIT_FAILED


def _report_damage(problem: str) -> None:
    remedy = "repeat the launch to run the code after training again, or fetch a checkpoint's weights with --weights"
    report_exit(escape_controls(f"{problem}: {remedy}"))


@contextmanager
def _staging_directory(directory: Path, store: str) -> Iterator[Path]:
    """Context manager for a temporary directory to download into, whose files move to `directory` on success.

    An interruption therefore leaves no truncated file.
    """
    try:
        directory.mkdir(parents=True, exist_ok=True)
        temporary = tempfile.TemporaryDirectory(dir=directory)
    except OSError as e:
        raise UserError(f"cannot write to {directory}: {e.strerror}; choose another directory") from None
    with temporary as staging, explain_read_errors(store):
        yield Path(staging)
        for path in list(Path(staging).iterdir()):
            path.rename(directory / path.name)


def _report_unfinished(listing: StoreListing, suggests_weights: bool) -> None:
    message = "the run hasn't finished, or hasn't copied its last outputs"
    if listing.is_reopened:
        message = f"the run had finished at step {listing.final_step}, but a later launch of it hasn't finished"
    if listing.steps:
        message += f"; its newest checkpoint is of step {listing.newest_step}"
        if suggests_weights:
            message += ", whose weights --weights fetches"
    report_exit(f"{message}; `outlast status` says whether it is running, has failed or needs another launch")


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


def _fetch_outputs(listing: StoreListing, directory: Path) -> tuple[int, list[str]]:
    """Fetch a store's outputs, and return the number of the intact ones and the names of the damaged ones."""
    names = list[str]()
    for name in sorted(listing.outputs):
        if directory.resolve() in (directory / name).resolve().parents:
            names.append(name)
        else:
            logger.warning(f"warning: skipping {name!r}, which would be outside the directory")

    def move(name: str, file: Path, is_damaged: bool) -> None:
        path = directory / (name + DAMAGED_SUFFIX if is_damaged else name)
        path.parent.mkdir(parents=True, exist_ok=True)
        file.replace(path)

    damaged = listing.fetch(names, directory, move)
    return len(names) - len(damaged), damaged


def _create_links(targets: Mapping[str, str], directory: Path) -> set[str]:
    """Create those of a run's links that lead to something in a download, and return their names."""
    root = directory.resolve()
    created = set[str]()
    for name, target in sorted(targets.items()):
        with suppress(OSError, ValueError):  # a file has that name, or the system has no links
            # A store's names are untrusted.
            path = (root / name).resolve()
            source = (root / target).resolve(strict=True)
            if root in path.parents and root in source.parents:
                path.parent.mkdir(parents=True, exist_ok=True)
                path.symlink_to(source.relative_to(path.parent, walk_up=True), source.is_dir())
                created.add(name)
    return created


def _fetch_weights(store: CheckpointStore, steps: list[int], step: int, directory: Path) -> str:
    """Write the weights of a checkpoint to `model.safetensors` in a directory, and return a description of them."""
    if not steps:
        raise UserError(f"{store.address} has no checkpoint: to fetch the script's files, omit --weights and --step")
    if step not in steps:
        available = ", ".join(map(str, reversed(steps)))
        raise UserError(f"{store.address} has no checkpoint of step {step}; available steps: {available}")
    import torch
    from safetensors.torch import save_file

    from outlast.core.checkpoint.flat_shards import FLAT_SHARDS, with_joined_shards
    from outlast.core.checkpoint.state_dict import TRAINER_MODEL, SavedCheckpoint

    with tempfile.TemporaryDirectory(dir=directory) as run_dir:
        path = checkpoint_files.checkpoint_path(run_dir, step)
        path.mkdir(parents=True)
        if problems := store.fetch_into(path, step, lambda _: None):
            raise UserError(f"the checkpoint is damaged: {problems[0]}; choose another with --step")
        saved = SavedCheckpoint.read(run_dir, step)
        layout = {name: each for name, each in saved.layout().items() if _MODEL_TENSOR.match(name)}
        weights = {name: torch.empty(shape, dtype=dtype, device="cpu") for name, (shape, dtype) in layout.items()}
        saved.read_into(weights)
        weights = {name.removeprefix("rank0/"): tensor for name, tensor in weights.items()}
        if FLAT_SHARDS in saved.meta:
            weights = with_joined_shards(saved, weights)
    weights = {name.removeprefix("model."): tensor for name, tensor in weights.items()}
    if TRAINER_MODEL in saved.meta:
        prefix = f"{saved.meta[TRAINER_MODEL]}."
        # If a wrapper's `state_dict()` has other names than its modules, all weights keep theirs.
        weights = {name.removeprefix(prefix): t for name, t in weights.items() if name.startswith(prefix)} or weights
    save_file(weights, directory / "model.safetensors", {"format": "pt"})
    return f"the model of step {step} ({pluralize(len(weights), 'tensor')}; a checkpoint may omit frozen ones)"
