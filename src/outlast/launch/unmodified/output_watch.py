"""Observation of the files that a script's process writes. Python's audit events show all but those of native code."""

import functools
import os
import re
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from outlast.config.launch_context import launch_context
from outlast.state.outputs.hooks import on_process_start
from outlast.state.outputs.journal import Journal, note
from outlast.utils.import_hooks import when_imported

_EVENTS = {"open", "os.mkdir", "os.rename", "os.link", "os.remove", "shutil.rmtree"}
_EVENTS |= {"tempfile.mkstemp", "tempfile.mkdtemp", "outlast.output_dir"}
_CACHE_VARIABLE = re.compile(r".*CACHE.*|(HF|TORCH)_HOME")


def _lightning_checkpoint(callback: Any, trainer: Any, filepath: str) -> tuple[Any, ...]:
    is_result = callback.save_weights_only or (callback.monitor and filepath != callback.last_model_path)
    return ("file", filepath) if is_result else ("resumable", filepath, trainer.global_step)


_CALLS: dict[str, Callable[..., tuple[Any, ...]]] = {
    "torch:save": lambda obj, f, *_, **__: ("weights", f),
    "torch.jit:RecursiveScriptModule.save": lambda module, f, **_: ("weights", f),
    "safetensors.torch:serialize_file": lambda data, filename, *_, **__: ("weights", filename),
    "tokenizers:Tokenizer.save": lambda tokenizer, path, *_, **__: ("file", path),
    "transformers.trainer:Trainer._save_checkpoint": (
        lambda t, *_, **__: ("resumable", f"{t.args.output_dir}/checkpoint-{t.state.global_step}", t.state.global_step)
    ),
}
"""A function -> the kind, path and any value of the record that a call of it implies, given the call's arguments."""
for _package in ("lightning.pytorch", "pytorch_lightning"):
    _CALLS[f"{_package}.callbacks:ModelCheckpoint._save_checkpoint"] = _lightning_checkpoint
    # Lightning itself deletes only what is on this host's disk.
    _CALLS[f"{_package}.callbacks:ModelCheckpoint._remove_checkpoint"] = lambda _, __, filepath: ("deleted", filepath)


def watch_outputs() -> None:
    """Record the files that this process and its forks write from now on."""
    for target, describe in _CALLS.items():
        module, _, name = target.partition(":")
        when_imported(module, functools.partial(_wrap, name, describe))
    journal, temporary = Journal.of_this_rank(), set[Path]()
    assert journal
    on_process_start()

    def on_event(event: str, args: tuple[Any, ...]) -> None:
        if event in _EVENTS and (event != "open" or args[2] & (os.O_WRONLY | os.O_RDWR)):
            with suppress(Exception):  # as for a descriptor. An error here would make the script's own call fail
                path = _absolute(args[1] if event in ("os.rename", "os.link") else args[0])
                if event.startswith("tempfile."):
                    temporary.add(path)
                elif event == "outlast.output_dir":
                    note("place", str(path))
                elif temporary.isdisjoint((path, *path.parents)) and not _is_internal(journal, path):
                    _record(event, path, args)

    sys.addaudithook(on_event)


def _record(event: str, path: Path, args: tuple[Any, ...]) -> None:
    """Note an operation that is about to happen."""
    if event == "open":
        note("log" if args[2] & os.O_APPEND else "file", str(path))
        if args[2] & os.O_TRUNC:
            _note_overwritten(path)
    elif event == "os.mkdir":
        note("place", str(path))
        if not (path.exists() and any(path.iterdir())):
            note("directory", str(path))
    elif event in ("os.rename", "os.link"):
        source = _absolute(args[0])
        for file in source.rglob("*") if source.is_dir() else [source]:
            note("file", str(path / file.relative_to(source)))
            _note_overwritten(path / file.relative_to(source))
            if event == "os.rename" and launch_context.has_begun:
                note("deleted", str(file))
    elif launch_context.has_begun and args[1] in (None, -1):  # otherwise the path is relative to a descriptor
        note("deleted", str(path))


def _note_overwritten(path: Path) -> None:
    if launch_context.has_begun:
        note("overwritten", str(path))


def _is_internal(journal: Journal, path: Path) -> bool:
    """Return whether outlast itself is using a path, or the path is in a cache or belongs to the system."""
    frame = sys._getframe(3 if sys._getframe(2).f_code.co_name == "_recording_mkdir" else 2)  # see `output_dirs`
    while frame.f_back and str(frame.f_globals.get("__name__")).partition(".")[0] in sys.stdlib_module_names:
        frame = frame.f_back
    if re.match(r"outlast\.(?!examples)", str(frame.f_globals.get("__name__"))):
        return True
    roots = [value for name, value in os.environ.items() if value and _CACHE_VARIABLE.fullmatch(name)]
    roots += ["/dev", "/proc", "/sys", sys.prefix, journal.store, f"{launch_context.run_dir}/checkpoints"]
    prefixes = [f"{_absolute(root)}/" for root in roots] + [os.path.expanduser("~/.")]  # noqa: PTH111 (never raises)
    is_below = f"{path}/".startswith(tuple(each for each in prefixes if not f"{journal.cwd}/".startswith(each)))
    return is_below or "__pycache__" in path.parts


def _wrap(name: str, describe: Callable[..., tuple[Any, ...]], module: Any) -> None:
    def noting(*args: Any, **kwargs: Any) -> Any:
        with suppress(OSError, TypeError):  # a file object, or a call that is about to fail
            kind, path, *value = describe(*args, **kwargs)
            note(kind, str(_absolute(path)), *value)
            if kind != "deleted":
                _note_overwritten(_absolute(path))
        return function(*args, **kwargs)

    with suppress(AttributeError, TypeError):  # with another version, the launcher names the file as left out
        owner_name, _, attribute = name.rpartition(".")
        function = getattr(owner := getattr(module, owner_name) if owner_name else module, attribute)
        setattr(owner, attribute, functools.wraps(function)(noting))


def _absolute(path: Any) -> Path:
    return Path(os.path.abspath(os.fsdecode(path)))  # noqa: PTH100 (`resolve` would follow links)
