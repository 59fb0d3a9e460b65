"""The rules by which a journal's records and the files on disk determine a run's outputs, and their names."""

import os
from contextlib import suppress
from fnmatch import fnmatch
from pathlib import Path

from outlast.state.outputs.journal import Journal, Records
from outlast.utils.download_caches import download_caches

OUTSIDE, LOGS = "_root", "_logs"
"""The directories in the store for files outside the working directory, and for the logs of the ranks."""
APPENDED, CHUNKS, FINISHED, PARTIAL = "_appended/", "_chunks/", "_finished/", "_partial/"
"""The directories in the store that hold no outputs; see `transfer` and `log_chunks`."""
INCOMPLETE_PREFIX = "_begun-"
"""The prefix of a marker that exists while transformers writes a checkpoint. `push_to_hub` skips a leading `_`."""
_TRAINING_STATE = ("optimizer*", "scheduler.pt", "scaler.pt", "rng_state*.pth", "pytorch_model_fsdp.bin")
"""What a checkpoint of transformers contains only in order to resume."""
_RUN_LOGS = ("logs/g*.log", "tensorboard/**/*")
_RUN_FILES = (*_RUN_LOGS, "profile/**/*", "wandb/offline-*/**/*", "samples.md")
"""What the launcher and the built-in trainer write into the run directory, besides checkpoints and events."""


def name_of(journal: Journal, path: Path) -> str:
    """Return the name that a program's file has among the outputs."""
    inside = (each for each in (path.resolve(), path) if each.is_relative_to(journal.cwd))
    return next((str(each.relative_to(journal.cwd)) for each in inside), f"{OUTSIDE}{path}")


def is_run_file(name: str) -> bool:
    """Return whether an output's name is that of a file in the run directory, rather than one of the program's."""
    return any(fnmatch(name, pattern.replace("**/", "")) for pattern in _RUN_FILES if not pattern.startswith("logs/"))


def path_of(journal: Journal, name: str) -> Path:
    """Return the local path that corresponds to an output's name. It may be anywhere."""
    first, _, rest = name.partition("/")
    return {OUTSIDE: Path("/", rest), LOGS: Path(journal.run_dir, "logs", rest)}.get(first, Path(journal.cwd, name))


def find_outputs(journal: Journal, records: Records, is_finished: bool = False) -> dict[str, tuple[Path, bool]]:
    """Return each output's name -> its path, and whether it is a log.

    By default, a trainer's checkpoints are none. The exceptions are the model in the best one, and the newest one of a
    finished run that has saved no other weights.
    """
    launched_ns = min(records["launch"], default=0)
    logs = {*map(Path, records["log"])}
    cwd = Path(journal.cwd)
    written = _written_files(records, logs, launched_ns)
    found = _without_preparation(written, records, logs, cwd)
    # These don't depend on the disk's clock, which may lag behind the host's.
    found |= {path for path in map(Path, records["overwritten"]) if path.is_file() and not path.is_symlink()}
    if journal.is_private:
        found |= {path for path in cwd.rglob("*") if _is_new_file(path, launched_ns) and path.suffix != ".pyc"}
    found |= {path for path in map(Path, records["adopted"]) if path.is_file()}
    results = {
        path
        for path in _select_checkpoints(found, records, is_finished)
        if (path in logs or not is_foreign(path, records)) and not path.name.startswith(INCOMPLETE_PREFIX)
    }
    names = {path: (name_of(journal, path), path in logs) for path in results}
    names |= _run_files(journal, launched_ns)
    return {name: (path, is_log) for path, (name, is_log) in sorted(names.items()) if name.isprintable()}


def _written_files(records: Records, logs: set[Path], launched_ns: int) -> set[Path]:
    """Return the recorded files, and those in recorded directories, that have changed since the launch."""
    written = logs | {Path(path) for kind in ("file", "weights") for path in records[kind]}
    written |= {path for directory in records["directory"] for path in Path(directory).glob("[!.]*")}
    return {path for path in written if _is_new_file(path, launched_ns)}


def _without_preparation(written: set[Path], records: Records, logs: set[Path], cwd: Path) -> set[Path]:
    """Return the logs, and the files in or below a directory that has been written to since training started.

    What a program writes before it trains, such as a dataset, it writes again on another host.
    """
    started_ns = min(records["start"], default=0)
    beside = {path.parent for path in written if _changed_since(path, started_ns)}
    above = beside - {cwd, *cwd.parents}
    return {path for path in written if path in logs or path.parent in beside or not above.isdisjoint(path.parents)}


def _select_checkpoints(found: set[Path], records: Records, is_finished: bool) -> set[Path]:
    """Return the files outside a trainer's checkpoints, and those within them that are uploaded."""
    checkpoints = trainer_checkpoints(records)
    if _uploads_all(records):
        return found.union(*map(files_in, checkpoints))
    results = {path for path in found if not is_within(path, checkpoints)}
    if is_finished and wants_last_checkpoint(results, records):
        results.update(*map(files_in, _newest_checkpoints(records)))
    for best in _best_checkpoints(records):
        model = (path for path in best.glob("[!.]*") if not any(map(path.match, _TRAINING_STATE)))
        results.update(*map(files_in, model))
    return results


def trainer_checkpoints(records: Records) -> set[Path]:
    """Return the trainer's checkpoints, except for those of Lightning that are ordinary outputs."""
    return {*map(Path, records["resumable"]), *map(Path, records["best"])}


def wants_last_checkpoint(outputs: set[Path], records: Records) -> bool:
    """Return whether a finished run with these outputs needs its trainer's last checkpoint in the store."""
    checkpoints, weights = trainer_checkpoints(records), outputs.intersection(map(Path, records["weights"]))
    return all(is_within(path, checkpoints) for path in weights)


def former_best_checkpoints(records: Records) -> set[Path]:
    """Return the checkpoints that the store no longer needs, because there is a better one."""
    return set() if _uploads_all(records) else {*map(Path, records["best"])} - _best_checkpoints(records)


def is_in_lost_model(path: Path, records: Records) -> bool:
    """Return whether a file is part of the best or only model, and this host has ended training without that."""
    files = {*map(Path, records["lost"])}
    directories = _best_checkpoints(records) & {file.parent for file in files}
    return is_within(path, files | directories) and not any(map(path.match, _TRAINING_STATE))


def _best_checkpoints(records: Records) -> set[Path]:
    by_training = {training: Path(path) for path, training in records["best"].items()}
    return {*by_training.values()}


def _newest_checkpoints(records: Records) -> list[Path]:
    """Return the resumable checkpoints of the last step that has any on this disk."""
    steps = {Path(path): step for path, step in records["resumable"].items() if Path(path).exists()}
    last_step = next(reversed(steps.values()), None)
    if last_step is True:  # releases up to 0.4.0 recorded no step
        return [*steps][-1:]
    return [path for path, step in steps.items() if step == last_step]


def _uploads_all(records: Records) -> bool:
    return records["setting"].get("upload_trainer_checkpoints") == "all"


def _run_files(journal: Journal, launched_ns: int) -> dict[Path, tuple[str, bool]]:
    """Return the path of each new output in the run directory -> its name, and whether it is a log."""
    names: dict[Path, tuple[str, bool]] = {}
    for pattern in _RUN_FILES:
        for path in Path(journal.run_dir).glob(pattern):
            if _is_new_file(path, launched_ns):
                name = f"{LOGS}/{path.name}" if pattern.startswith("logs/") else str(path.relative_to(journal.run_dir))
                names[path] = name, pattern in _RUN_LOGS
    return names


def find_left_out(journal: Journal, records: Records, copied: set[Path]) -> list[str]:
    """Return what has changed beside the program's outputs and in its working directory, but isn't copied."""
    restored = (path_of(journal, name) for name in records["sent"])
    known = {path.resolve() for path in (*copied, *restored, Path(journal.run_dir), Path(journal.store))}
    resumable = [*map(Path, records["resumable"])]
    known |= {parent for path in (*known, *map(Path.resolve, resumable)) for parent in path.parents}
    directories = {path.parent for path in (*copied, *resumable)}
    directories |= {*map(Path, records["place"])}
    directories = {each for each in directories if not each.is_relative_to(journal.run_dir)} | {Path(journal.cwd)}
    launched_ns, console = min(records["launch"], default=0), Path("/proc/self/fd/1").resolve()
    found = {path.resolve() for d in directories for path in d.glob("[!._]*") if _changed_since(path, launched_ns)}
    found = {path for path in found - known - {console} if not path.is_dir() or any(path.glob("*"))}
    caches = {Path(journal.cwd, directory).resolve() for directory in download_caches().values()}
    found = {path for path in found if not _holds_only(path, caches)}
    return sorted(str(path).removeprefix(f"{journal.cwd}/") for path in found if found.isdisjoint(path.parents))


def _holds_only(path: Path, directories: set[Path]) -> bool:
    """Return whether a path is one of some directories, or is above them and contains nothing else."""
    if path in directories:
        return True
    is_above = any(path in directory.parents for directory in directories)
    return is_above and all(_holds_only(entry, directories) for entry in path.glob("*"))


def is_foreign(path: Path, records: Records) -> bool:
    """Return whether a file was last written while this run had no launcher here, so that it may be another run's."""
    try:
        status = path.stat()
    except OSError:
        return False
    if str(path) in records["overwritten"] or records["adopted"].get(str(path)) == [status.st_size, status.st_mtime_ns]:
        return False
    # Mounting a volume can change one of these times, and copying a file can keep the other.
    times_ns = status.st_ctime_ns, status.st_mtime_ns
    was_idle = any(start < min(times_ns) and max(times_ns) < end for start, end in records["idle"].items())
    return was_idle or status.st_ctime_ns < min(records["launch"], default=0)


def version_of(path: Path) -> list[int] | None:
    """Return a file's size and modification time, or None if there is no such file."""
    with suppress(OSError):
        return [(status := path.stat()).st_size, status.st_mtime_ns]
    return None


def files_in(path: Path) -> list[Path]:
    """Return the files below a directory, or the path itself if it is a file."""
    return [each for each in (path, *path.rglob("*")) if each.is_file()]


def is_within(path: Path, roots: set[Path]) -> bool:
    """Return whether a path is one of some others, or below one."""
    return not roots.isdisjoint((path, *path.parents))


def _is_new_file(path: Path, time_ns: int) -> bool:
    return _changed_since(path, time_ns) and not path.is_symlink() and path.is_file()


def _changed_since(path: Path, time_ns: int) -> bool:
    with suppress(OSError):
        return os.lstat(path).st_ctime_ns >= time_ns  # a copy or a rename keeps the modification time
    return False
