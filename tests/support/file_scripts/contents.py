"""Reads directories, and compares them with the plain script's."""

import difflib
from pathlib import Path

import torch

Contents = dict[str, str]
"""The relative path of each entry below a directory -> its text, its tensors as text, or a description."""
DIRECTORY = "<a directory>"
LINK = "<a link to "
MAX_DIFF_LINES = 12


def read_directory(directory: Path, without: str) -> Contents:
    """Return everything below a directory, except for one of its subdirectories."""
    paths = {str(path.relative_to(directory)): path for path in directory.rglob("*")}
    return {name: _read(path) for name, path in paths.items() if name.partition("/")[0] != without}


def _read(path: Path) -> str:
    if path.is_symlink():
        return f"{LINK}{path.readlink()}>"
    if path.is_dir():
        return DIRECTORY
    if path.suffix != ".pt":
        return path.read_text(errors="replace")
    try:
        return "".join(f"{name} {tensor.tolist()}\n" for name, tensor in torch.load(path).items())
    except Exception as error:
        return f"<no tensors: {error!r}>"


def regular_files(contents: Contents) -> Contents:
    """Return the contents without directories and symbolic links."""
    return {name: text for name, text in contents.items() if text != DIRECTORY and not text.startswith(LINK)}


def expected_download(final: Contents, prepared: Contents, download: Contents) -> Contents:
    """Return the files that a download must equal: the results, and what lies with them in a subdirectory.

    Args:
        final: The plain script's directory at its end.
        prepared: That directory when training began.
        download: The actual download. It may have or lack any other file from before training.
    """
    files = regular_files(final)
    results = {name for name, text in files.items() if prepared.get(name) != text}
    result_dirs = {Path(name).parent for name in results} - {Path()}
    needed = results | {name for name in files if Path(name).parent in result_dirs}
    return {name: text for name, text in files.items() if name in needed or name in download}


def differences(where: str, actual: Contents, expected: Contents) -> list[str]:
    """Return a description of each entry that differs."""
    found = []
    for name in sorted(actual.keys() | expected.keys()):
        if name not in actual:
            found.append(f"{where} lacks {name}")
        elif name not in expected:
            found.append(f"{where} has an extra {name}")
        elif actual[name] != expected[name]:
            diff = difflib.unified_diff(expected[name].splitlines(), actual[name].splitlines(), n=1, lineterm="")
            lines = [*diff][2 : 2 + MAX_DIFF_LINES]
            found.append("\n    ".join([f"{where} has another {name} (- plain, + launched):", *lines]))
    return found
