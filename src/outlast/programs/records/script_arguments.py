"""Describes a script's arguments without their values, which may be secrets. Imports no torch.

Known secrets don't count as arguments. Of the rest, only names, short numbers and hashes are stored.
"""

import hashlib
import os
import re
import secrets
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Any

from outlast.core.run_dir.job_description import ARGUMENT, JobEntry, stored_hash
from outlast.utils.messages.credentials import HIDDEN, has_credential_name, redact_arguments

_POSITIONAL = "the positional arguments"
"""The name under which the words that follow no option are grouped."""
_OPTION = re.compile(r"(--[a-z][\w.-]*|-[a-zA-Z])(?:=|$)")
_ASSIGNMENT = re.compile(r"\+{0,2}([A-Za-z_][\w.]{0,59})=([^=].*)", re.DOTALL)
"""Matches an override such as Hydra's `model.dropout=0.1`, but not the padding of Base64."""
_SHOWN = re.compile(r"-?(\d{1,7}|\d{0,4}\.\d{1,8})(e[-+]?\d{1,2})?|[Tt]rue|[Ff]alse")
"""Matches a value that is too plain to be a secret."""
_MAX_LISTED_FILES = 1000
_MAX_DIRECTORY_SIZE = 10_000
_MAX_SAMPLED_FILES = 16
_SAMPLED_BYTES = 1 << 19
"""How much is read from each end of a file."""


def _group_arguments(args: Sequence[str]) -> dict[str, list[str]]:
    """Return each option's name -> that name, and the words up to the next option. `--name=value` ends at its value."""
    words = dict[str, list[str]]()
    name = _POSITIONAL
    for arg in args:
        if option := _OPTION.match(arg):
            name = option[1]
            words.setdefault(name, []).append(name)
            if option[0].endswith("="):
                words[name].append(arg[option.end() :])
                name = _POSITIONAL
        else:
            words.setdefault(name, []).append(arg)
    return words


# The command of a launch -------------------------------------------------------------------------


def describe_arguments(args: Sequence[str], salt: str = "") -> dict[str, Any]:
    """Return what may be stored of a script's arguments: a salt, which is new by default, and the options' hashes."""
    salt = salt or secrets.token_hex(16)
    groups = _group_arguments(redact_arguments(args))
    return {"salt": salt, "hashes": {name: stored_hash(ascii(words), salt) for name, words in groups.items()}}


def has_same_arguments(args: Sequence[str], stored: Mapping[str, Any]) -> bool:
    """Return whether a script's arguments are those of a result of `describe_arguments`."""
    return describe_arguments(args, str(stored["salt"])) == stored


# The entries of a job ----------------------------------------------------------------------------


def argument_entries(args: Sequence[str], cwd: str, is_written: Callable[[str], bool]) -> dict[str, JobEntry]:
    """Return a job's entry for each option, each override of the form `name=value`, and each positional argument.

    Args:
        args: The script's arguments.
        cwd: The directory in which it has started.
        is_written: Returns whether the run has written a path.
    """
    entries = dict[str, JobEntry]()
    for name, words in _named_values(redact_arguments(args)).items():
        values = [word for word in words if word != name]
        may_be_secret = has_credential_name(name)
        if values == [HIDDEN] or (may_be_secret and values == [""]):  # another host may need none
            continue
        portable = [portable_path(word, cwd) for word in words]
        contents = [_describe_path(word, cwd, is_written) or word for word in words]
        is_shown = len(values) == 1 and _SHOWN.fullmatch(values[0]) and not may_be_secret
        forms = [hashlib.sha256(ascii(form).encode()).hexdigest() for form in (words, portable, contents)]
        entries[ARGUMENT + name] = JobEntry(forms, values[0] if is_shown else "")
    return entries


def _named_values(args: Sequence[str]) -> dict[str, list[str]]:
    """Like `_group_arguments`, but give each override and each positional argument a name of its own."""
    named = dict[str, list[str]]()
    num_positional = 0
    for name, words in _group_arguments(args).items():
        for word in words:
            if override := _ASSIGNMENT.fullmatch(word):
                named.setdefault(override[1], []).append(override[2])
            elif name == _POSITIONAL:
                num_positional += 1
                named[f"arg{num_positional}"] = [word]
            else:
                named.setdefault(name, []).append(word)
    return named


def portable_path(path: str, *directories: str) -> str:
    """Return a path relative to the first of some directories that contains it, or else to the home directory."""
    home = os.path.expanduser("~")  # noqa: PTH111 (never raises)
    for directory, prefix in (*((each, "") for each in directories), (home, "~/")):
        if directory not in ("", "/") and f"{path}/".startswith(f"{directory}/"):
            return prefix + (path[len(directory) + 1 :] or ".")
    return path


def _describe_path(word: str, cwd: str, is_written: Callable[[str], bool]) -> str:
    """Return a text for the data at the path that an argument names, or "" if it isn't known to name one."""
    path = os.path.abspath(os.path.join(cwd, os.path.expanduser(word)))  # noqa: PTH100, PTH111, PTH118 (never raise)
    exists = bool(word) and os.path.exists(path)  # noqa: PTH110 (`Path` raises for some texts)
    files = [*islice(_files_at(path, is_written), _MAX_LISTED_FILES)] if exists else []
    if not files:
        # That is a place for outputs. A single word may be a setting too, after which the script names a directory.
        is_path = word.startswith("/") or (exists and "/" in word)
        return "\0no data" if is_path else ""
    digest = hashlib.sha256()
    for number, file in enumerate(files):
        with suppress(OSError):
            size = Path(file).stat().st_size if Path(file).is_file() else 0  # a directory's depends on the disk
            digest.update(ascii((file.removeprefix(path), size)).encode())
            if size and number < _MAX_SAMPLED_FILES:
                digest.update(_read_ends(Path(file)))
    return f"\0{digest.hexdigest()}"


def _files_at(path: str, is_written: Callable[[str], bool], depth: int = 4) -> Iterator[str]:
    """Yield a file, or those in a directory, unless the run has written them. A huge directory stands for its own."""
    if is_written(path):
        return
    try:
        with os.scandir(path) as entries:
            names = [entry.name for entry in islice(entries, _MAX_DIRECTORY_SIZE)]
    except OSError:  # as for a file
        yield path
        return
    if len(names) == _MAX_DIRECTORY_SIZE or not depth:
        yield path
        return
    for name in sorted(names):
        if not name.startswith("."):
            yield from _files_at(f"{path}/{name}", is_written, depth - 1)


def _read_ends(file: Path) -> bytes:
    with file.open("rb") as stream:
        beginning = stream.read(_SAMPLED_BYTES)
        stream.seek(max(len(beginning), file.stat().st_size - _SAMPLED_BYTES))
        return beginning + stream.read(_SAMPLED_BYTES)
