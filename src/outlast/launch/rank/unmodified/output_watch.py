"""Observation of the files that a script's process writes. Python's audit events show all but those of native code."""

import atexit
import functools
import inspect
import os
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from outlast.config.context.launch_context import launch_context
from outlast.core.run_dir.own_files import is_own_directory, is_own_path
from outlast.launch.outputs import trainer_checkpoints
from outlast.launch.outputs.disk import describe_file
from outlast.launch.outputs.input_files import input_files_of
from outlast.launch.outputs.journal import Journal, note
from outlast.launch.outputs.names import SHARED_MEMORY, Namer, parent_of, root_of, temporary_root
from outlast.launch.outputs.native_writes import native_writes
from outlast.launch.outputs.records import Checkpoint, Delete, Directory, Finding, Preparation, Write, WriteKind
from outlast.launch.outputs.restarts.hooks import rank_files
from outlast.launch.outputs.restarts.observer import FileObserver, is_loader_worker, observer_of
from outlast.utils.files.download_caches import home_cache, reported_caches
from outlast.utils.files.own_writes import is_own_write, own_writes
from outlast.utils.import_hooks import when_imported
from outlast.utils.patching import replaced
from outlast.utils.user_sources import calling_module, is_user_module

_EVENTS = {"open", "os.mkdir", "os.rename", "os.link", "os.symlink", "os.remove", "shutil.rmtree"}
_EVENTS |= {"tempfile.mkstemp", "tempfile.mkdtemp", "shutil.copyfile", "outlast.output_dir"}

_kinds = dict[str, WriteKind]()
"""The kind of each file that holds tensors, which it keeps if it is renamed."""
_copied_kinds = dict[str, WriteKind]()
"""The target of each copy that has begun -> the kind of its source, until the target is opened."""
_unique = set[str]()
"""The paths that `tempfile` has chosen among the program's own files, as for an atomic write."""
_noted_caches = set[str]()


def _on_torch_save(obj: Any, f: Any, *_: Any, **__: Any) -> None:
    if isinstance(f, str | bytes | os.PathLike):
        _note_save(f, "model" if _has_model(obj) else "tensors")
    else:  # `open` has been observed already, but a temporary file would count as private
        path = os.path.realpath(f"/proc/self/fd/{f.name}") if isinstance(f.name, int) else _target(f.name)
        _kinds[path] = "tensors"
        if not _temporary.root_of(path):
            _note_save(path, "tensors")


def _has_model(value: Any, depth: int = 2) -> bool:
    """Return whether a value is a module or its state dict, or a dictionary that contains one. Runs no user code."""
    if issubclass(type(value), sys.modules["torch"].nn.Module):
        return True
    if not issubclass(type(value), dict):
        return False
    if inspect.getattr_static(value, "_metadata", None) is not None:
        return True
    return depth > 0 and any(_has_model(each, depth - 1) for each in dict.values(value))


def _on_hdf5_creation(name: bytes, *_: Any, **__: Any) -> None:
    if launch_context.has_begun:  # an earlier file may stay open, and native code wouldn't notice its restoration
        _note_save(name, "tensors")


def _on_transformers_checkpoint(trainer: Any, *_: Any, **__: Any) -> None:
    step = trainer.state.global_step
    path = _absolute(f"{trainer.args.output_dir}/checkpoint-{step}")
    note(Checkpoint(path, "only weights") if trainer.args.save_only_model else Checkpoint(path, "resumable", step))


def _on_lightning_checkpoint(callback: Any, trainer: Any, filepath: str) -> None:
    with own_writes():
        path = launch_context.locate_save(_absolute(filepath))
        _observer().before_replacement(path)
        _note_write(path, "tensors")
    is_result = callback.save_weights_only or (callback.monitor and filepath != callback.last_model_path)
    if not is_result:
        note(Checkpoint(path, "resumable", trainer.global_step))


_CALLS: dict[str, Callable[..., object]] = {
    # `Path.copy` has no audit event. `Path.move` calls it too, between file systems.
    "pathlib:Path._copy_from_file": lambda target, source, *_, **__: sys.audit("shutil.copyfile", source, target),
    "torch:save": _on_torch_save,
    "torch.jit:RecursiveScriptModule.save": lambda module, f, **_: _note_save(f, "model"),
    "safetensors.torch:serialize_file": lambda data, filename, *_, **__: _note_save(filename, "model"),
    "safetensors.torch:load_file": lambda filename, *_, **__: _note_read(filename),
    "tokenizers:Tokenizer.save": lambda tokenizer, path, *_, **__: _note_save(path),
    "h5py.h5f:create": _on_hdf5_creation,
    "transformers.trainer:Trainer._save_checkpoint": _on_transformers_checkpoint,
}
"""A function -> what records a call of it, given the call's arguments."""
for _package in ("lightning.pytorch", "pytorch_lightning"):
    _CALLS[f"{_package}.callbacks:ModelCheckpoint._save_checkpoint"] = _on_lightning_checkpoint
    # Lightning itself deletes only what is on this host's disk.
    _CALLS[f"{_package}.callbacks:ModelCheckpoint._remove_checkpoint"] = lambda _, __, filepath: note(
        Delete(_absolute(filepath))
    )


def watch_outputs() -> None:
    """Record the files that this process and its forks write from now on, and finally the modules that it has added."""
    journal = _journal()
    note(Preparation(time.time_ns(), launch_context.group))
    if journal.store:
        from outlast.launch.outputs.hooks import on_process_start  # only a run with a store loads its code

        on_process_start()
    atexit.register(_temporary.note_remaining)
    atexit.register(_note_caches, journal)
    observer = observer_of(journal)
    input_files_of(journal)  # which notes the time
    if files := rank_files():
        for name in ("stat", "lstat"):  # neither has an audit event
            files.absence_watch.enter_context(replaced(os, name, _noting_absence(getattr(os, name), observer)))
    _install_hooks(journal)


def watch_outputs_of_child(rank_pid: int, temporary_dir: str) -> None:
    """Record the files that this process writes from now on, except in a directory. It isn't a fork of its rank."""
    _temporary.add(temporary_dir, is_outlasts=True)
    FileObserver.rank_pid = rank_pid
    _install_hooks(_journal())


def _install_hooks(journal: Journal) -> None:
    for target, record in _CALLS.items():
        module, _, name = target.partition(":")
        when_imported(module, functools.partial(_wrap, name, record))

    # The hook outlives this module's variables, which become None as the interpreter exits.
    events = _EVENTS
    is_finalizing = sys.is_finalizing

    def on_event(event: str, args: tuple[Any, ...]) -> None:
        if event not in events or is_finalizing():
            return
        with suppress(Exception):  # as for a descriptor. An error here would make the script's own call fail
            if event == "outlast.output_dir":
                note(Directory(_absolute(args[0])))
            elif event.startswith("tempfile."):
                _temporary.add(_absolute(args[0]), is_own_write())
            elif is_own_write():
                return
            elif event == "open" and not args[2] & (os.O_WRONLY | os.O_RDWR):
                _note_read(args[0])
            else:
                with own_writes():
                    on_operation(event, _path_of_event(event, args), args)

    def on_operation(event: str, path: str, args: tuple[Any, ...]) -> None:
        if _temporary.is_unlisted(path) or _belongs_to_system(journal, path):
            return
        if event == "open" and Path(path).is_dir():  # `tempfile` opens a file under the name of its directory
            return
        if cache := _temporary.root_of(path) or _cache_of(journal, path):
            if launch_context.has_begun and event in ("open", "os.rename"):
                note(Directory(cache, "cache"))
            elif event == "os.mkdir" and _is_scripts_own_cache(journal, path):
                note(Directory(path))
        elif event == "shutil.copyfile":
            # The target is kept only when it is opened, because the copy may yet fail or be diverted.
            source = _absolute(args[0])
            _observer().on_processing(source)
            _copied_kinds[_target(path)] = _kind_of(journal, source, path)
        elif event in ("os.rename", "os.link"):
            source = _absolute(args[0])
            deletes = event == "os.rename" and not _temporary.root_of(source)
            _record_move(journal, Path(source), Path(path), deletes)
        else:
            _record(event, path, args)

    sys.addaudithook(on_event)


class _TemporaryFiles:
    """What `tempfile` has created for outlast, or in the system's directory for a library. The rest may be results."""

    def __init__(self) -> None:
        self._roots = set[str]()
        self._from_before_training = set[str]()
        self._from_training = set[str]()

    def add(self, path: str, is_outlasts: bool) -> None:
        """Take note of a file or directory that is about to be created."""
        if is_outlasts:
            self._roots.add(path)
        elif parent_of(path) == tempfile.tempdir and not temporary_root(path):
            self._roots.add(path)
            (self._from_training if launch_context.has_begun else self._from_before_training).add(path)
        else:
            _unique.add(path)

    def root_of(self, path: str) -> str | None:
        """Return the temporary file or directory that a path is or lies in, if any."""
        return root_of(path, self._roots)

    def is_unlisted(self, path: str) -> bool:
        """Return whether a path is temporary and a write to it needs no record now; see `note_remaining`."""
        root = self.root_of(path)
        return root is not None and root not in self._from_before_training

    def note_remaining(self) -> None:
        """Record those from training that remain. Recording each at once would bloat the journal."""
        for path in filter(os.path.lexists, [*self._from_training]):
            note(Directory(path, "cache"))


_temporary = _TemporaryFiles()


def _path_of_event(event: str, args: tuple[Any, ...]) -> str:
    if event == "open":
        return _target(args[0])
    return _absolute(args[1] if event in ("os.rename", "os.link", "os.symlink", "shutil.copyfile") else args[0])


def _record(event: str, path: str, args: tuple[Any, ...]) -> None:
    """Note an operation that is about to happen."""
    if event == "open":
        _record_open(path, args[2])
    elif event == "os.mkdir":
        is_created = not (os.path.lexists(path) or is_loader_worker() or _may_be_outlasts(path))
        is_new = not (Path(path).is_dir() and any(Path(path).iterdir()))
        directory = Directory(path, "new" if is_new else "named", "", is_created, launch_context.has_begun)
        note(directory, may_be_forgotten=_is_unique(path))
        if is_new:
            native_writes.on_observed_write(path)
        else:
            native_writes.add_directory(path)
    elif event == "os.symlink":
        _note_write(path, replaces=not os.path.lexists(path))
    elif args[1] in (None, -1):  # otherwise the path is relative to a descriptor
        _observer().before_deletion(path)
        if launch_context.has_begun:
            _note_delete(path)


def _record_open(path: str, flags: int) -> None:
    """Note that a file is about to be opened for writing."""
    kind = "log" if flags & os.O_APPEND else "file"
    exists = os.path.lexists(path)
    if flags & os.O_TRUNC and not flags & os.O_EXCL:
        _note_truncation(path, _copied_kinds.pop(path, kind))
        return
    if kind == "log":
        _observer().on_append(path)
    if exists and kind == "file" and not flags & os.O_EXCL:
        _observer().before_update(path)
    _note_write(path, kind, replaces=not exists)


def _record_move(journal: Journal, source: Path, path: Path, deletes: bool) -> None:
    """Note that a file or directory is about to get another path, which `deletes` the earlier one."""
    if not os.path.lexists(source) or source == path:
        return
    _observer().before_replacement(str(path))
    if deletes and _observer().note_users_rename(str(source), str(path)):
        return
    if deletes:
        _observer().before_deletion(str(source), is_rename=True)
    entries = [source, *source.rglob("*")] if _is_directory(source) else [source]
    files = [each for each in entries if not _is_directory(each)]
    for directory in filter(_is_directory, entries):
        target = str(path / directory.relative_to(source))
        created = Directory(target, "new", is_created=True, in_training=launch_context.has_begun)
        note(created, may_be_forgotten=_is_unique(target))
    for file in files:
        target = str(path / file.relative_to(source))
        _note_write(target, _kind_of(journal, str(file), target))
    if deletes and launch_context.has_begun:
        # The store may have further files of a directory, which this host can't give their new names.
        for deleted in [source] if _is_unique(str(source)) else files:
            _note_delete(str(deleted))


def _kind_of(journal: Journal, path: str, target: str) -> WriteKind:
    """Return the kind that a file's copy has. Another process may have saved it, which matters if it seems private."""
    if path not in _kinds and launch_context.has_begun and not _is_unique(path):
        file = describe_file(Path(path))
        if file and file.is_private and path in journal.read().tensor_files:
            return "tensors"
    if path in _kinds:
        return _kinds[path]
    is_put_in_place = launch_context.has_begun and _has_temporary_mode(path) and not _tempfile_root(target)
    # A library renews its cached token in the same way.
    return "renamed" if is_put_in_place and is_user_module(calling_module(__name__)) else "file"


def _has_temporary_mode(path: str) -> bool:
    """Return whether a file is private only because `tempfile` has created it or its directory."""
    root = _tempfile_root(path)
    if root is None:
        return False
    file = describe_file(Path(path))
    return root == path or not (file and file.is_private)


def _tempfile_root(path: str) -> str | None:
    """Return the file or directory from `tempfile` that a path is or lies in, if any."""
    return root_of(path, _unique) or _temporary.root_of(path) or temporary_root(path)


def _is_directory(path: Path) -> bool:
    return path.is_dir() and not path.is_symlink()


def _note_save(file: Any, kind: WriteKind = "file") -> None:
    """Note a file that native code is about to write. Even in a cache, such a file may be the model."""
    journal = Journal.of_this_program()
    with own_writes():
        path = _target(launch_context.locate_save(_absolute(file)))
    is_diverted = launch_context.is_diverted(path)
    if not journal or is_diverted or _belongs_to_system(journal, path) or Path(path).is_dir():
        return
    with own_writes():
        if cache := _temporary.root_of(path) or _cache_of(journal, path):
            note(Finding(cache, "excluded", None))
        _note_truncation(path, kind)


def _note_truncation(path: str, kind: WriteKind) -> None:
    if not is_loader_worker():
        _observer().before_truncation(path)
    _note_write(path, kind, replaces=not os.path.lexists(path) or os.access(path, os.W_OK))


def _note_write(path: str, kind: WriteKind = "file", replaces: bool = True) -> None:
    if kind in ("tensors", "model"):
        _kinds[path] = kind
    is_owned = replaces and not is_loader_worker()
    if is_owned:
        _observer().on_create(path)
    if is_owned and kind != "log":
        _observer().on_write(path)
    is_unique = _is_unique(path)
    write = Write(path, kind, launch_context.has_begun, replaces, is_unique=is_unique, is_owned=is_owned)
    note(write, may_be_forgotten=is_unique)
    if not is_unique:
        native_writes.on_observed_write(path)
        trainer_checkpoints.on_write(path)


def _note_read(file: Any) -> None:
    if isinstance(file, int):
        return
    path = _absolute(file)
    _observer().on_read(path)
    if launch_context.is_between_trainings or not launch_context.has_begun:
        with own_writes():
            input_files_of(_journal()).on_read(path, _is_no_input)


def _is_no_input(path: str) -> bool:
    journal = _journal()
    return bool(_belongs_to_system(journal, path) or _temporary.root_of(path) or _cache_of(journal, path))


def _noting_absence(stat: Callable[..., os.stat_result], observer: FileObserver) -> Callable[..., os.stat_result]:
    """Return a function that calls `os.stat` or `os.lstat`, and tells an observer of the paths that don't exist."""

    @functools.wraps(stat)
    def noting(path: Any, *args: Any, **kwargs: Any) -> os.stat_result:
        try:
            return stat(path, *args, **kwargs)
        except FileNotFoundError:
            if not (is_own_write() or isinstance(path, int)):
                observer.on_absent(_absolute(path))
            raise

    # `shutil` and others ask these sets what the function can do.
    for functions in (os.supports_fd, os.supports_dir_fd, os.supports_follow_symlinks):
        if stat in functions:
            functions.add(noting)
    return noting


def _journal() -> Journal:
    journal = Journal.of_this_program()
    assert journal
    return journal


def _observer() -> FileObserver:
    return observer_of(_journal())


def _note_delete(path: str) -> None:
    is_unique = _is_unique(path)
    note(Delete(path, is_unique), may_be_forgotten=is_unique)


def _is_unique(path: str) -> bool:
    return root_of(path, _unique) is not None


def _run_dirs() -> set[str]:
    """Return the spellings of the run directory. The journal's has no links."""
    run_dir = _journal().run_dir
    return {run_dir, _absolute(launch_context.config.job.run_dir or run_dir)}


def _may_be_outlasts(directory: str) -> bool:
    return any(is_own_directory(directory, run_dir) for run_dir in _run_dirs())


def _belongs_to_system(journal: Journal, path: str) -> bool:
    """Return whether a path is a device or compiled code, is in the store, is excluded, or is outlast's own."""
    if journal.excluded and Namer(journal).is_excluded(path):
        return True
    if any(is_own_path(path, run_dir) for run_dir in _run_dirs()):
        return True
    devices = [] if root_of(path, [SHARED_MEMORY]) else ["/dev", "/proc", "/sys"]
    return "/__pycache__/" in f"{path}/" or bool(_root_among(journal, path, [*devices, *filter(None, [journal.store])]))


def _note_caches(journal: Journal) -> list[str]:
    """Record the libraries' caches, which native code and other programs fill too, and return them."""
    caches = [*map(_absolute, reported_caches())]
    for path in {*caches} - _noted_caches:
        _noted_caches.add(path)
        if not root_of(journal.cwd, [path]):
            note(Finding(path, "excluded", None))
    return caches


def _cache_of(journal: Journal, path: str) -> str | None:
    """Return the cache in which a path is, if any."""
    roots = _note_caches(journal)
    home = os.path.expanduser("~")  # noqa: PTH111 (never raises)
    if path.startswith(f"{home}/."):
        roots.append(f"{home}/{path.removeprefix(f'{home}/').partition('/')[0]}")
    return _root_among(journal, path, [*roots, sys.prefix, SHARED_MEMORY])


def _is_scripts_own_cache(journal: Journal, directory: str) -> bool:
    """Return whether the script's own code is creating a directory below `~/.cache`, in which it may save its model."""
    if not root_of(parent_of(directory), [home_cache()]):
        return False
    if not is_user_module(calling_module(str(__package__))):  # `output_dirs` wraps `os.mkdir`
        return False
    return not any(root_of(cache, [directory]) for cache in _note_caches(journal))


def _root_among(journal: Journal, path: str, roots: list[str]) -> str | None:
    """Return one of some directories that contains a path, but not the working directory."""
    return root_of(path, {root for root in map(_absolute, roots) if not f"{journal.cwd}/".startswith(f"{root}/")})


def _wrap(name: str, record: Callable[..., object], module: Any) -> None:
    def noting(*args: Any, **kwargs: Any) -> Any:
        with suppress(Exception):  # as for a file object. An error here would make the script's own call fail
            record(*args, **kwargs)
        return function(*args, **kwargs)

    with suppress(AttributeError, TypeError):  # with another version, the launcher names the file as left out
        owner_name, _, attribute = name.rpartition(".")
        function = getattr(owner := getattr(module, owner_name) if owner_name else module, attribute)
        setattr(owner, attribute, functools.wraps(function)(noting))


def _target(file: Any) -> str:
    """Return the absolute path of the file that a write changes, which may be at the end of a symbolic link."""
    path = _absolute(file)
    return os.path.realpath(path) if os.path.islink(path) else path  # noqa: PTH114 (this runs for each write)


def _absolute(path: Any) -> str:
    return os.path.abspath(os.fsdecode(path))  # noqa: PTH100 (`resolve` would follow links)
