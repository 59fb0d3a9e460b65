"""Import of the classes that a config names as `module:Class`. Imports no torch.

A wrong name, or any exception that the user's module raises on import, is reported as a one-line `ConfigError`.
"""

import difflib
import importlib
import re
import sys
import traceback
from pathlib import Path
from types import ModuleType

from outlast.errors import ConfigError


def load_class[T](setting: str, spec: str, base: type[T], package: str = "") -> type[T]:
    """Import the class that a setting names, searching the working directory first.

    Args:
        setting: The config key, for error messages.
        spec: The class, as `module:Class`.
        base: The required base class.
        package: Where users import `base` from, if not from the module that defines it.

    Raises:
        ConfigError: The class can't be imported, or isn't a subclass of `base`.
    """
    context = f"{setting} = {spec!r}"
    match = re.fullmatch(r"(\w+(?:\.\w+)*):(\w+)", spec)
    if not match:
        raise ConfigError(f"{context}: expected module:Class, for example my_trainer:MyTrainer")
    module = _import(context, match[1])
    name = match[2]
    cls = getattr(module, name, None)
    if cls is None:
        subclasses = [n for n, c in vars(module).items() if isinstance(c, type) and issubclass(c, base)]
        similar = difflib.get_close_matches(name, subclasses, 1, 0.4)
        raise ConfigError(
            f"{context}: no {name} in {module.__file__}" + (f"; did you mean {similar[0]}?" if similar else "")
        )
    if not isinstance(cls, type) or not issubclass(cls, base):
        expected = f"{package or base.__module__}.{base.__name__}"
        raise ConfigError(f"{context}: {name} isn't a subclass of {expected}; derive it from that class")
    return cls


def _import(context: str, name: str) -> ModuleType:
    cwd = str(Path.cwd())
    if cwd not in sys.path:
        sys.path.insert(0, cwd)
    importlib.invalidate_caches()
    try:
        return importlib.import_module(name)
    except ModuleNotFoundError as e:
        if e.name and (name == e.name or name.startswith(e.name + ".")):
            if name.startswith("examples."):  # the name in a clone; an installation has outlast.examples
                return _import(context, f"outlast.{name}")
            raise ConfigError(
                f"{context}: no module {e.name} in {cwd} or among the installed packages; correct the name, or run "
                "the command in the module's directory"
            ) from None
        raise ConfigError(f"{context}: {_error_location(e)}: {e}") from None
    except (Exception, SystemExit) as e:
        reason = e.msg if isinstance(e, SyntaxError) else e
        raise ConfigError(f"{context}: {_error_location(e)}: {type(e).__name__}: {reason}".rstrip(": ")) from None


def _error_location(error: BaseException) -> str:
    """Return the `file:line` at which an import failed, preferring the innermost frame in the user's code."""
    if isinstance(error, SyntaxError) and error.filename:
        return f"{error.filename}:{error.lineno}"
    frames = [f for f in traceback.extract_tb(error.__traceback__) if Path(f.filename).is_file()]
    package_dir = str(Path(__file__).parents[1])
    user_frames = [f for f in frames if not f.filename.startswith((package_dir, sys.prefix, sys.base_prefix, "<"))]
    last = (user_frames or frames)[-1]
    return f"{last.filename}:{last.lineno}"
