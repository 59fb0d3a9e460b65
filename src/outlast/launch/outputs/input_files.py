"""Finds the small files that a program reads before it trains, such as its config. They are part of its job."""

import hashlib
import re
import stat
import sys
import time
from collections import Counter
from collections.abc import Callable
from functools import cache
from pathlib import Path

from outlast.launch.outputs.journal import Journal
from outlast.launch.outputs.names import Namer, parent_of, root_of, upwards
from outlast.launch.outputs.restarts.ownership import RunFiles
from outlast.utils.messages.credentials import HIDDEN, is_secret, redact_output, remember_process
from outlast.utils.user_sources import is_installed, is_user_module

MAX_BYTES = 1 << 20
"""The size of the largest file that counts."""
MAX_FILES = 200
MAX_FILES_IN_DIRECTORY = 25
"""A program that scans a dataset must not use up `MAX_FILES` before it reads its config."""
_MAX_REDACTED_BYTES = 1 << 16
_SYSTEM_DIRS = ("/bin", "/etc", "/lib", "/lib64", "/run", "/sbin", "/usr", "/var/cache", "/var/lib", "/var/run")
_BYSTANDERS = {"shutil", "linecache", "git", "clearml", "comet_ml", "mlflow", "neptune", "wandb"}
"""The packages that read files only in order to copy or show them, or for an experiment tracker."""


class InputFiles:
    """The files that this process has read before a training. Call its methods inside `own_writes`.

    Args:
        journal: This host's journal.
    """

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._started_ns = time.time_ns()
        self._num_in_directory = Counter[str]()
        self._hashes = dict[str, str]()
        """Each file's path -> a hash of what it held when it was first read."""
        self._texts = dict[str, str]()
        """The contents of the smallest ones. Their secrets may only become known once the program has assigned them."""

    def on_read(self, path: str, is_excluded: Callable[[str], bool]) -> None:
        """Hash a file that the program is about to open. That can't wait, since a sweep may edit it for its next job.

        Args:
            path: The file's absolute path.
            is_excluded: Returns whether a path is in a cache, or belongs to outlast.

        Raises:
            OSError: The file can't be read.
        """
        directory = parent_of(path)
        is_full = len(self._hashes) >= MAX_FILES or self._num_in_directory[directory] >= MAX_FILES_IN_DIRECTORY
        if is_full or path in self._hashes or not self._is_in_users_directory(path) or is_excluded(path):
            return
        status = Path(path).stat()
        # What has changed since this process began is the work of a child process, or of native code.
        is_input = (
            stat.S_ISREG(status.st_mode) and status.st_size <= MAX_BYTES and status.st_ctime_ns < self._started_ns
        )
        if is_input and not _is_read_by_bystander():
            contents = Path(path).read_bytes()
            self._hashes[path] = hashlib.sha256(contents).hexdigest()
            self._num_in_directory[directory] += 1
            if len(contents) <= _MAX_REDACTED_BYTES:
                self._texts[path] = contents.decode(errors="replace")

    def forms(self) -> dict[str, list[str]]:
        """Return each file's path -> its hash, and another that stays the same if the secrets in it are replaced."""
        remember_process()
        forms = {path: [digest] for path, digest in [*self._hashes.items()]}
        for path in forms.keys() & self._texts.keys():
            redacted = _without_secrets(Path(path).stem, self._texts[path])
            if HIDDEN in redacted:
                forms[path].append(hashlib.sha256(redacted.encode()).hexdigest())
        return forms

    def _is_in_users_directory(self, path: str) -> bool:
        """Return whether a path lies outside installed packages, the system's directories and hidden ones."""
        # Imports read thousands of files, and the test of the text is much faster than `is_installed`.
        if "/site-packages/" in path or is_installed(Path(path)):
            return False
        above_cwd = {*upwards(self._journal.cwd)}
        directories = (each for each in upwards(parent_of(path)) if each not in above_cwd)
        return not any(each in _SYSTEM_DIRS or each.rpartition("/")[2].startswith(".") for each in directories)

    def written_by_run(self) -> Callable[[str], bool]:
        """Return a function that tells whether any start of the run has written a path."""
        history = self._journal.read()
        files = RunFiles.of(self._journal, history)
        names = files.results | files.prepared | files.written | files.shared
        namer = Namer(self._journal)
        created = {each for each in history.created_dirs if not root_of(self._journal.cwd, [each])}

        def is_written(path: str) -> bool:
            return namer.name_of(path) in names or root_of(path, created) is not None

        return is_written


def _is_read_by_bystander() -> bool:
    """Return whether one of `_BYSTANDERS` lies between the user's code and the current read."""
    frame = sys._getframe()
    while frame and not is_user_module(module := frame.f_globals.get("__name__")):
        if str(module).partition(".")[0] in _BYSTANDERS:
            return True
        frame = frame.f_back
    return False


def _without_secrets(name: str, text: str) -> str:
    """Return a file's text with `HIDDEN` in place of each secret. A file may also hold nothing but one."""
    word = text.strip()
    is_random_word = re.fullmatch(r"[\w+/=.~-]+", word) and is_secret("api_key", word, is_initial=False)
    if is_random_word or ("\n" not in word and is_secret(name, word)):
        return HIDDEN
    return redact_output(text.replace(" = ", "="))  # which recognizes only assignments without spaces


input_files_of = cache(InputFiles)
"""Returns this process's object for a journal."""
