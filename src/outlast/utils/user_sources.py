"""The source files of the user's program, as opposed to those of installed packages."""

import sys
import sysconfig
from functools import cache
from pathlib import Path

MAX_FILES = 500
"""The largest number of source files that are read."""
_LIBRARIES = {
    *("outlast", "torch", "torchvision", "torchaudio", "transformers", "accelerate", "datasets", "peft", "trl"),
    *("diffusers", "sentence_transformers", "lightning", "pytorch_lightning", "lightning_fabric", "torchtitan"),
}
"""Packages that aren't the user's program, even if they are imported from a clone."""


def imported_user_files() -> list[Path]:
    """Return the files of the main module and of the other imported modules that aren't installed."""
    modules = {"__main__": sys.modules.get("__main__"), **sys.modules}
    found = list[Path]()
    search_path = tuple(sys.path[1:])
    for name, module in modules.items():
        if _is_library(name) or not (file := _file_of(module)):
            continue
        if name == "__main__":
            found.append(Path(file).absolute())
        elif "/site-packages/" not in file:  # thousands are there, and a `Path` for each would slow every restart
            absolute = file if file.startswith("/") else str(Path(file).absolute())
            if path := _path_unless_installed(absolute, search_path):
                found.append(path)
    return found


@cache
def _path_unless_installed(file: str, search_path: tuple[str, ...]) -> Path | None:
    """Return the path of one of the user's files, or None. The answer is cached until `sys.path` changes."""
    return None if is_installed(path := Path(file)) else path


@cache
def is_user_module(name: object) -> bool:
    """Return whether a module belongs to the user's program, as code that was run without an import does."""
    if not isinstance(name, str):  # the `__module__` of Cython's types is a descriptor
        return False
    if name in ("__main__", "__mp_main__") or name.startswith("outlast.examples."):
        return True
    package = name.partition(".")[0]
    if _is_library(name) or (package in sys.stdlib_module_names and not _file_of(sys.modules.get(name))):
        return False
    file = _file_of(sys.modules.get(name)) or _file_of(sys.modules.get(package))
    return "/site-packages/" not in file and not (file and is_installed(Path(file).absolute()))


def calling_module(skipped: str) -> str:
    """Return the module whose call has led to a hook in a module or a package, through Python's own wrappers."""
    frame = sys._getframe(1)
    while frame.f_back:
        name = str(frame.f_globals.get("__name__"))
        is_skipped = f"{name}.".startswith(f"{skipped}.")
        if not is_skipped and name.partition(".")[0] not in ("os", "pathlib", "shutil", "subprocess"):
            break
        frame = frame.f_back
    return str(frame.f_globals.get("__name__"))


def _is_library(module: str) -> bool:
    return module.partition(".")[0] in _LIBRARIES


def is_installed(file: Path) -> bool:
    """Return whether a path belongs to Python, to an installed package or to outlast, except for its examples."""
    package = Path(__file__).parents[1]
    if file.is_relative_to(package):
        return not file.is_relative_to(package / "examples")
    return bool({"site-packages", "dist-packages"} & set(file.parts)) or f"{file}/".startswith(
        _install_dirs(*sys.path[1:])
    )


@cache
def _install_dirs(*entries: str) -> tuple[str, ...]:
    """Return the standard library, and the entries of `sys.path` into which packages were installed, with a final /."""
    targets = [Path(entry).absolute() for entry in entries if entry and any(Path(entry).glob("*.dist-info"))]
    return tuple(f"{directory}/" for directory in (sysconfig.get_path("stdlib"), *targets))


def _file_of(module: object) -> str:
    file = getattr(module, "__dict__", {}).get("__file__")  # an attribute lookup would load a lazy module
    return file if isinstance(file, str) and file != "<stdin>" else ""
