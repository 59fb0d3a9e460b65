"""The command `outlast rm`, which frees a finished run's checkpoints, or deletes a whole run."""

import contextlib
import shlex
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from outlast.config.store_urls import is_folder
from outlast.core.checkpoint import retention
from outlast.core.events import HEARTBEAT_S, SILENCE_S
from outlast.core.run_dir import checkpoint_files
from outlast.core.run_dir.own_files import (
    CHECKPOINT_PARTS,
    Part,
    checkpoint_of,
    last_checkpoints,
    parts_of_run_dir,
    parts_of_store,
)
from outlast.core.run_dir.run_lock import find_lock_holders
from outlast.core.store.checkpoint_store import CheckpointStore, valid_checkpoints
from outlast.core.store.client.remote_fs import describe_error, explain_read_errors
from outlast.errors import EXIT_FAILED, EXIT_OK, StorageError, UserError
from outlast.launch.outputs.index import OutputIndex
from outlast.tools.dashboard.run_model import RunState
from outlast.tools.dashboard.status import RUNNING_STATES
from outlast.tools.runs.location import RunLocation, find_run, in_parallel, make_parser
from outlast.tools.runs.reader import read_status
from outlast.tools.runs.report import print_table
from outlast.tools.runs.store_listing import StoreListing
from outlast.utils.messages.formatting import format_age, format_bytes, join_some, pluralize
from outlast.utils.messages.plain_text import single_line

WATCH_S = 2 * HEARTBEAT_S
"""How long a store must stay unchanged if the end of a launch is unknown. The hosts' clocks may be wrong."""
CLOCK_ERROR_S = 86_400.0
"""A host whose last sign of life is older than this is gone, however wrong its clock was."""
MAX_LISTED_STEPS = 30
_WHY_SPARED = "may be the only copy of its final model"
_LABELS = {
    "checkpoints": CHECKPOINT_PARTS,
    "outputs": (Part.OUTPUTS,),
    "events, logs and records": tuple(part for part in Part if part not in (*CHECKPOINT_PARTS, Part.OUTPUTS)),
}


@dataclass(frozen=True)
class Removal:
    """What `outlast rm` is about to do.

    Attributes:
        location: The run, with its files.
        own: The part of each file that outlast has written.
        parts: The parts to delete.
        spared: The files of those parts that stay, because they may be the only copy of the run's final model.
        best: Those that stay because they are its best checkpoint, if that isn't the last one.
    """

    location: RunLocation
    own: Mapping[str, Part]
    parts: Collection[Part]
    spared: Collection[str] = ()
    best: Collection[str] = ()

    def names_in(self, parts: Collection[Part]) -> list[str]:
        """Return the files of some parts, except for those that stay."""
        kept = {*self.spared, *self.best}
        return sorted(name for name, part in self.own.items() if part in parts and name not in kept)

    def describe(self, names: Collection[str]) -> str:
        """Return the number of some files and their size."""
        return f"{pluralize(len(names), 'file')}, {format_bytes(sum(self.location.files[name] for name in names))}"


def rm_command(args: Sequence[str]) -> int:
    """Run `outlast rm RUN [--last] [--all] [--yes]`, and return the exit code."""
    parser = make_parser(
        "rm",
        "Delete a finished run's checkpoints, except the last and the best. Files that outlast hasn't written stay.",
    )
    parser.add_argument(
        "--last",
        action="store_true",
        help="also delete the last checkpoint of a script's store, after verifying the hashes of its outputs",
    )
    parser.add_argument("--all", action="store_true", help="delete the whole run with its outputs, finished or not")
    parser.add_argument("-y", "--yes", action="store_true", help="don't ask for confirmation")
    options = parser.parse_args(args)
    location = find_run(options.run)
    state, status = read_status(location, is_brief=True)
    _check_not_live(location, state, status["state"])
    if not options.all and status["state"] != "finished":
        raise UserError(
            f"the run in {location.address} isn't finished (its state is {status['state']}), so it needs its "
            "checkpoints: finish it first, or delete the whole run with --all"
        )
    allows_last = _can_lose_last_checkpoint(location, state)
    if options.last and not (options.all or allows_last):
        raise UserError(
            f"--last expects the store of a script with one training, but {location.address} isn't one: omit --last, "
            "or delete the whole run with --all"
        )
    removal = _plan_removal(location, state, is_whole_run=options.all, includes_last=options.last)
    if not (names := removal.names_in(removal.parts)):
        found = f"only its last checkpoint, which {_WHY_SPARED}" if removal.spared else "no checkpoints"
        found += ", and its best one" if removal.best else ""
        remedy = "--last deletes that, and --all" if removal.spared and allows_last else "--all deletes"
        print(single_line(f"{location.address} has {found}; {remedy} the whole run"))
        return EXIT_OK

    print(single_line(f"{location.address}: {status['state']} at step {status['step']}"))
    _print_plan(removal, options.all)
    if removal.spared and allows_last:
        print("If the outputs have the model that you need, --last deletes the last checkpoint too.")
    if not (options.yes or _confirm(f"Delete {removal.describe(names)}? This can't be undone.")):
        print("nothing was deleted")
        return EXIT_FAILED
    if options.last and not options.all:
        _verify_outputs(location.address)
    _check_unchanged(location, state)
    _delete(removal)
    print(f"deleted {removal.describe(names)}")
    return EXIT_OK


def _can_lose_last_checkpoint(location: RunLocation, state: RunState) -> bool:
    """Return whether a run may have its model among its outputs, and wouldn't be trained again without a checkpoint.

    The built-in trainer's model is only in its checkpoints. A later launch reads from a store's mark that the run has
    finished, but a run directory has no such mark, and it doesn't cover several trainings.
    """
    return state.is_script and not location.is_run_dir and state.finished_step is not None


def _plan_removal(location: RunLocation, state: RunState, is_whole_run: bool, includes_last: bool) -> Removal:
    names = [name for name in location.files if not _is_behind_link(location.address, name)]
    if location.is_run_dir:
        own = parts_of_run_dir(names, is_script=state.is_script or "script.json" in names)
    else:
        with explain_read_errors(location.address):
            index = OutputIndex.read(location.address)
        own = parts_of_store(names, index.uploads.keys(), bool(state.rounds))
    if is_whole_run:
        return Removal(location, own, tuple(Part))
    spared = set[str]() if includes_last else last_checkpoints(own)
    best_step = _best_step(location)
    best = {name for name in own if checkpoint_of(name) == ("", best_step)}
    return Removal(location, own, CHECKPOINT_PARTS, spared, best - spared)


def _best_step(location: RunLocation) -> int | None:
    """Return the step of the checkpoint with the lowest validation loss, which only the built-in trainer records."""
    address = location.address
    if location.is_run_dir:
        steps = checkpoint_files.complete_steps(address, damaged=())
        found = {step: checkpoint_files.read_metadata(address, step) for step in steps}
        return retention.best_step(valid_checkpoints(found))
    store = CheckpointStore(address)
    with explain_read_errors(address):
        return retention.best_step(valid_checkpoints(store.steps(), store.rollbacks()))


def _verify_outputs(store: str) -> None:
    """Raise `StorageError` unless a store has all outputs as they were uploaded. This downloads each of them."""
    listing = StoreListing.read(store)
    if listing.index.damaged:
        raise StorageError(
            f"nothing was deleted, because {single_line(join_some(listing.index.damaged))} in {store} is damaged, so "
            "the outputs can't be verified: omit --last"
        )
    if not (problems := listing.lost + listing.absent):
        num_bytes = sum(chunks[-1].end for chunks in listing.outputs.values())
        print(
            f"verifying the outputs: {pluralize(len(listing.outputs), 'file')}, {format_bytes(num_bytes)}", flush=True
        )
        with tempfile.TemporaryDirectory() as staging, explain_read_errors(store):
            problems = listing.fetch(listing.outputs, Path(staging), lambda name, file, is_damaged: file.unlink())
    if problems:
        raise StorageError(
            f"nothing was deleted, because {single_line(join_some(problems))} in {store}/outputs is missing or "
            f"damaged, so the last checkpoint {_WHY_SPARED}: omit --last, and see what `outlast download` reports"
        )
    if listing.predates_hashes:
        print("The store has no hashes for some files, as in releases up to 0.6.0, so they weren't verified.")


def _is_behind_link(address: str, name: str) -> bool:
    """Return whether a local path leads through a symbolic link, which outlast never creates."""
    return is_folder(address) and Path(address, name).resolve() != Path(address).resolve() / name


def _check_not_live(location: RunLocation, state: RunState, word: str) -> None:
    """Raise `UserError` if a process may still be using a run."""
    if location.is_run_dir:
        problem = "".join(f"a {holder} is using it" for holder in _lock_holders(location)[:1])
    elif (age_s := time.time() - state.unended_at) < SILENCE_S:
        problem = f"a host has reported {format_age(max(age_s, 0.0))} ago"
    else:
        problem = f"it is {word}" if word in RUNNING_STATES and state.last_event_at else ""
    if problem:
        raise UserError(
            f"the run in {location.address} is live, because {problem}: wait for its end, or end it with "
            f"`outlast stop {shlex.quote(location.address)}`"
        )


def _lock_holders(location: RunLocation) -> list[object]:
    root = Path(location.address)
    return [holder for run_dir in (root, *root.glob("trainings/*")) for holder in find_lock_holders(run_dir)]


def _check_unchanged(location: RunLocation, state: RunState) -> None:
    """Raise `UserError` if anything has been written to a run since it was listed."""
    is_in_doubt = time.time() - state.unended_at < CLOCK_ERROR_S or not state.last_event_at
    if is_in_doubt and not location.is_run_dir:
        print(f"a host hasn't reported its end, so making sure for {WATCH_S:g} s that it is gone", flush=True)
        time.sleep(WATCH_S)
    now = RunLocation.at(location.address).files
    changed = sorted(name for name, size in now.items() if location.files.get(name) != size)
    if changed:
        raise UserError(
            f"{location.address} has changed meanwhile ({join_some(changed, limit=1)}), so nothing was deleted: "
            "expected a run that no host is using; see `outlast status`"
        )


def _print_plan(removal: Removal, is_whole_run: bool) -> None:
    rows = [
        ("delete" if set(parts) <= set(removal.parts) else "keep", label, _describe_with_steps(removal, names))
        for label, parts in _LABELS.items()
        if (names := removal.names_in(parts))
    ]
    if removal.spared:
        rows.append(("keep", "last checkpoint", f"{_describe_with_steps(removal, removal.spared)}: it {_WHY_SPARED}"))
    if removal.best:
        rows.append(("keep", "best checkpoint", _describe_with_steps(removal, removal.best)))
    if others := sorted(removal.location.files.keys() - removal.own.keys()):
        rows.append(("keep", "other files", f"{removal.describe(others)}: {join_some(others, limit=3)}"))
    print_table(rows)
    if is_whole_run and removal.location.is_run_dir:
        print("If the run has a store, that stays, and a launch with that store continues the run.")
    elif is_whole_run:
        print("The hosts' run directories stay, and a launch that uses one continues the run.")
        print("That is a launch with --run-dir, or one on several hosts, which reuses its directory in runs/.")
    elif removal.spared:
        print("Without its earlier checkpoints, the run can't be rolled back or replayed from them.")
    else:
        print("Without checkpoints, the run can't be extended, rolled back, replayed or exported.")
        print("Weights that the script hasn't saved among its outputs will be lost.")


def _describe_with_steps(removal: Removal, names: Collection[str]) -> str:
    """Return the number of some files, their size, and the steps of the checkpoints among them."""
    steps = defaultdict[str, list[str]](list)
    for prefix, step in sorted({found for name in names if (found := checkpoint_of(name))}):
        steps[prefix].append(str(step))
    lists = list[str]()
    for prefix, numbers in steps.items():
        place = f" in {prefix.removesuffix('/')}" if prefix else ""
        lists.append(f"{'step' if len(numbers) == 1 else 'steps'} {join_some(numbers, MAX_LISTED_STEPS)}{place}")
    return removal.describe(names) + (f" ({'; '.join(lists)})" if lists else "")


def _confirm(question: str) -> bool:
    if not (sys.stdin and sys.stdin.isatty()):
        raise UserError("nothing was deleted, because there is no terminal to ask in: to confirm, pass --yes")
    try:
        return input(f"{question} [y/N] ").strip().lower() in ("y", "yes")
    except EOFError:
        return False


def _delete(removal: Removal) -> None:
    address = removal.location.address
    for part in sorted(removal.parts):
        try:
            in_parallel(removal.location.remote.remove, removal.names_in([part]))
        except Exception as e:  # each driver has its own types
            raise StorageError(
                f"{address} was only partly deleted: {describe_error(e)}; check the credentials, and repeat the command"
            ) from None
    if is_folder(address):
        directories = {parent for name in removal.names_in(removal.parts) for parent in Path(name).parents}
        for directory in sorted(directories, key=lambda path: len(path.parts), reverse=True):
            with contextlib.suppress(OSError):  # it isn't empty
                Path(address, directory).rmdir()
