"""The user's training program: a script or a module, run as `python` would run it. Imports no torch."""

import atexit
import builtins
import importlib.util
import json
import os
import runpy
import shutil
import sys
import sysconfig
import traceback
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import CodeType, FrameType, ModuleType
from typing import Any

from outlast.errors import ConfigError

MODULE_FLAGS = ("-m", "--module")
LOCAL_RANK_MACRO = "${local_rank}"
"""What stands for each process's local rank in a program's arguments, as with torchrun."""
_started: dict[str, Any] = {}


@dataclass(frozen=True)
class Program:
    """The user's training script or module, with its command-line arguments.

    Attributes:
        target: The path of the script, or the dotted name of the module.
        args: The program's arguments.
        module_root: For a module, the directory in which `-m` was given, which comes first in `sys.path`. Empty for a
            script.
    """

    target: str
    args: tuple[str, ...] = ()
    module_root: str = ""

    @classmethod
    def from_dict(cls, values: dict[str, Any]) -> "Program":
        """Build a program from the result of `to_dict`."""
        target, *args = values["script"]
        return cls(target, tuple(args), values.get("module_root", ""))

    def to_dict(self) -> dict[str, Any]:
        """Return the program and its arguments as a JSON-serializable dictionary, as stored in the run directory."""
        return {"script": [self.target, *self.args]} | ({"module_root": self.module_root} if self.module_root else {})

    def to_json(self) -> str:
        """Return the program as JSON, by which two commands can be compared."""
        return json.dumps(self.to_dict())

    def find_script(self) -> Path:
        """Return the file of a script or an installed command. This environment's commands precede those in `PATH`.

        Raises:
            ConfigError: There is no such file, or it isn't written in Python.
        """
        name = self.target
        expected = "expected a Python script or an installed Python command"
        if not (file := Path(name)).is_file():
            file = Path(shutil.which(name, path=sysconfig.get_path("scripts")) or shutil.which(name) or "")
        if not file.is_file():
            raise ConfigError(f"{name} not found: {expected}")
        if file.suffix == ".toml":  # which is often valid Python
            raise ConfigError(f"{name} is a config file: {expected}; use --config {name}")
        if file.suffix not in (".py", ".pyc", ".pyz"):
            try:
                compile(file.read_bytes(), file, "exec")
            except (OSError, SyntaxError, ValueError):
                raise ConfigError(f"cannot read {file} as Python: {expected}; launch the one that it runs") from None
        return file

    def check_module(self) -> None:
        """Check that `python -m` would find the module. Imports its parent packages into this process.

        Raises:
            ConfigError: The module doesn't exist, or is a package without `__main__`.
        """
        name = self.target
        if name.endswith(".py") or "/" in name or not all(name.split(".")):
            raise ConfigError(f"-m {name}: expected a module name, like package.train; pass a script without -m")
        sys.path.insert(0, self.module_root)
        try:
            spec = importlib.util.find_spec(name)
            is_package = spec is not None and spec.submodule_search_locations is not None
            if is_package and importlib.util.find_spec(f"{name}.__main__") is None:
                raise ConfigError(f"-m {name} is a package without __main__.py: name one of its modules, or add one")
        except ModuleNotFoundError as e:
            if not f"{name}.".startswith(f"{e.name}."):
                return  # a package's own import failed: running it shows the traceback
            spec = None
        except ConfigError:
            raise
        except Exception:  # likewise
            return
        finally:
            sys.path.remove(self.module_root)
        if spec is None:
            raise ConfigError(
                f"-m {name}: no such module in {self.module_root} or among the installed packages; "
                "run the command in the directory that contains the package, or set PYTHONPATH"
            )

    def run(self) -> None:
        """Run the program as `__main__`, with the `sys.argv` and `sys.path` that `python` would give it.

        Raises:
            ConfigError: The module doesn't exist.
        """
        note_start(self)
        # runpy's public functions restore `__main__` when they return, but threads may still pickle its classes.
        main = vars(module := ModuleType("__main__"))
        sys.modules["__main__"] = sys.modules["__mp_main__"] = module  # the latter is multiprocessing's alias
        main["__builtins__"] = builtins
        # At exit, Python clears the modules that are still referenced, last to first. A gzip file that the program has
        # left open is complete only if that happens to `__main__`, and before it happens to `gzip`.
        setattr(sys, "_outlast_main", module)  # noqa: B010
        atexit.register(lambda: sys.modules.update(__main__=sys.modules.pop("__main__")))
        args = [arg.replace(LOCAL_RANK_MACRO, os.environ.get("LOCAL_RANK", "0")) for arg in self.args]
        if self.module_root:
            sys.argv = ["-m", *args]  # runpy replaces "-m" with the module's file
            self.check_module()
            sys.path.insert(0, self.module_root)
            getattr(runpy, "_run_module_as_main")(self.target)  # noqa: B009 (what `python -m` calls)
        else:
            sys.argv = [self.target, *args]
            sys.path.insert(0, str(Path(self.target).resolve().parent))
            if self.target.endswith((".pyc", ".pyz")):
                runpy.run_path(self.target, run_name="__main__")
                return
            main.update(__file__=self.target, __cached__=None, __loader__=SourceFileLoader("__main__", self.target))
            exec(compile_script(Path(self.target).read_bytes(), self.target), main)


def call_as_program(function: Callable[..., object], *args: object) -> None:
    """Call a function that counts as the whole program, as that of a spawned child does."""
    function(*args)


def is_program_start(frame: FrameType) -> bool:
    """Return whether a frame has started the user's program, so that it and its callers aren't part of that."""
    return frame.f_code is Program.run.__code__ or frame.f_code is call_as_program.__code__


def compile_script(text: bytes, path: str) -> CodeType:
    """Compile a program's main file. `outlast.programs.loops` replaces this function."""
    return compile(text, path, "exec")


def print_program_traceback(error: BaseException) -> None:
    """Print an exception as `python` would: without the frames through which outlast has started the program."""
    first = entry = error.__traceback__
    while entry and not is_program_start(entry.tb_frame):
        entry = entry.tb_next
    in_program = entry.tb_next if entry else None
    traceback.print_exception(type(error), error, in_program or first)


def note_start(program: Program | None = None) -> None:
    """Remember this process's arguments and working directory, which a program may change before it trains."""
    _started.update(program=program, args=tuple(sys.argv[1:]), directory="")
    with suppress(OSError):  # the directory has been deleted
        _started["directory"] = str(Path.cwd())


def running_program() -> tuple[Program | None, str]:
    """Return the program that this process runs, and the directory in which it started.

    The program is None in a notebook, in an interactive session and with `python -c`.
    """
    main = vars(sys.modules["__main__"])
    args = _started["args"]
    directory = _started["directory"]
    if program := _started["program"]:
        if not program.module_root:
            program = replace(program, target=str(Path(directory, program.target)))
        return program, directory
    if not (file := Path(directory, main.get("__file__") or "")).is_file():
        return None, directory
    if (spec := main.get("__spec__")) and spec.name != "__main__":
        return Program(spec.name.removesuffix(".__main__"), args, directory), directory
    return Program(str(file), args), directory


def script_text() -> str:
    """Return the source of the running script, or "" if it has no file."""
    with suppress(OSError, IndexError):
        return Path(getattr(sys.modules.get("__main__"), "__file__", None) or sys.argv[0]).read_text(errors="replace")
    return ""


def split_program(
    args: Sequence[str], *, is_first: bool = True
) -> tuple[Program | None, list[str], tuple[str, ...] | None]:
    """Split a command line of the form `[SCRIPT.py | -m MODULE] [OPTIONS] [-- PROGRAM_ARGS]`.

    Args:
        args: The command line.
        is_first: Whether a first argument other than an option is the program, even if it doesn't end in `.py`.

    Returns:
        The program if one is named, the options, and the arguments after `--` (None without a `--`).

    Raises:
        ConfigError: `-m` has no value, or both a module and a script are named.
    """
    separator = args.index("--") if "--" in args else len(args)
    options = list(args[:separator])
    program_args = tuple(args[separator + 1 :])
    module = _pop_module(options)
    script = next((arg for arg in options if arg.endswith(".py") and not arg.startswith("-")), None)
    if is_first and options and not options[0].startswith("-"):
        script = options[0]
    program = None
    if module and script:
        raise ConfigError(
            f"both -m {module} and {script} are given: expected one program; put the program's arguments after --"
        )
    if module:
        program = Program(module, program_args, str(Path.cwd()))
    elif script:
        options.remove(script)
        program = Program(script, program_args)
    return program, options, program_args if "--" in args else None


def _pop_module(options: list[str]) -> str:
    """Remove `-m MODULE` from the options, and return the module's name or ""."""
    for at, option in enumerate(options):
        flag, equals, name = option.partition("=")
        if flag in MODULE_FLAGS:
            del options[at]
            if not equals and at < len(options):
                name = options.pop(at)
            if not name or name.startswith("-"):
                raise ConfigError(f"{flag}: a value is missing; expected a module name, like package.train")
            return name
    return ""
