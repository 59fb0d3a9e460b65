"""Keeps a script's output in the run's first files, if each start gives them other names, as with a timestamp.

A file is recognized by a variable that held its name when the loop began, with or without the directory and the
extension. If a restarted script has another name in that variable, the new name becomes a link to the file.
"""

from collections import defaultdict
from collections.abc import Mapping
from pathlib import Path

from outlast.config.context.launch_context import launch_context
from outlast.programs.loops.planned_dirs import initial_paths
from outlast.programs.state.tracking.program import TrackedProgram

_MIN_NAME_LENGTH = 6
"""A shorter value may equal a file's name by chance, as the number of a GPU does that of an epoch."""
_MAX_FILES_PER_VARIABLE = 64

StoredFiles = Mapping[str, Mapping[str, str]]
"""A variable's name -> the path of each file that is named after it -> what follows its value in the file's name."""


class NamedFiles:
    """The run's files that are named after the script's initial values.

    Args:
        program: Has those values.
        stored: The result of `export` in the checkpoint, whose files have been restored.
    """

    def __init__(self, program: TrackedProgram, stored: StoredFiles) -> None:
        self._stored = stored
        self._cwd = Path.cwd()
        self._file_names = {
            variable: path.name for variable, path in initial_paths(program) if len(path.name) >= _MIN_NAME_LENGTH
        }

    def link_to_first(self) -> None:
        """Make each file that this process names differently lead to the checkpoint's."""
        for variable in self._stored.keys() & self._file_names.keys():
            for path, extension in self._stored[variable].items():
                first = self._cwd / path
                name = self._file_names[variable] + extension
                if name != first.name:
                    launch_context.link_output_file(name, first)

    def export(self) -> StoredFiles:
        """Return the files that the run has created. No other value is stored, because it may be a secret."""
        variables = defaultdict[str, list[str]](list)
        for variable, file_name in self._file_names.items():
            variables[file_name].append(variable)

        found = {variable: dict(files) for variable, files in self._stored.items()}
        for path in launch_context.created_files():
            file_name = path.rpartition("/")[2]
            for value in variables.keys() & {file_name, file_name.rpartition(".")[0]}:
                for variable in variables[value]:
                    files = found.setdefault(variable, {})
                    if len(files) < _MAX_FILES_PER_VARIABLE and not Path(path).is_symlink():
                        files[path.removeprefix(f"{self._cwd}/")] = file_name.removeprefix(value)
        return found
