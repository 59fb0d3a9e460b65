"""The source files of the user's program, read to learn what the program will do before it does so."""

import ast
import sys
import sysconfig
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path

MAX_FILES = 500
"""The largest number of source files that are read. Those closest to the main module come first."""
_LIBRARIES = {
    *("outlast", "torch", "torchvision", "torchaudio", "transformers", "accelerate", "datasets", "peft", "trl"),
    *("diffusers", "sentence_transformers", "lightning", "pytorch_lightning", "lightning_fabric", "torchtitan"),
}
"""Packages that aren't the user's program, even if they are imported from a clone."""
_SEEDING = {"manual_seed", "set_seed", "seed_everything", "enable_full_determinism", "LightningCLI"}


@dataclass(frozen=True)
class SourceFile:
    """What one source file refers to.

    Attributes:
        imports: The dotted names that it imports anywhere. Relative ones keep their leading dots.
        names: Its variables, attributes and imported names.
    """

    imports: frozenset[str]
    names: frozenset[str]


def user_sources() -> list[SourceFile]:
    """Return the main module, the other imported modules that aren't installed, and the local modules they import.

    Imports inside functions count, even if they haven't run yet.
    """
    roots = [root for entry in sys.path if not is_installed(root := Path(entry).absolute())]
    pending, found = imported_user_files(), dict[Path, SourceFile]()
    while pending and len(found) < MAX_FILES:
        if (file := pending.pop(0)) not in found:
            found[file] = source = read_source(file)
            names = (name for name in sorted(source.imports) if not _is_library(name))
            local = [each for name in names for each in _local_files(name, file, roots)]
            pending = [*local, *pending] if len(found) == 1 else [*pending, *local]
    return [*found.values()]


def imported_user_files() -> list[Path]:
    """Return the files of the main module and of the other imported modules that aren't installed."""
    modules = {"__main__": sys.modules.get("__main__"), **sys.modules}
    files = {name: _file_of(module) for name, module in modules.items() if not _is_library(name)}
    # Thousands of modules are installed, and a `Path` for each would slow every restart.
    paths = {
        name: Path(file).absolute()
        for name, file in files.items()
        if file and (name == "__main__" or "/site-packages/" not in file)
    }
    return [file for name, file in paths.items() if name == "__main__" or not is_installed(file)]


@cache
def is_user_module(name: str) -> bool:
    """Return whether a module belongs to the user's program, as code that was run without an import does."""
    if name == "__main__" or name.startswith("outlast.examples."):
        return True
    package = name.partition(".")[0]
    if _is_library(name) or (package in sys.stdlib_module_names and not _file_of(sys.modules.get(name))):
        return False
    file = _file_of(sys.modules.get(name)) or _file_of(sys.modules.get(package))
    return not (file and is_installed(Path(file).absolute()))


def _is_library(module: str) -> bool:
    return module.partition(".")[0] in _LIBRARIES


def mentions_seeding() -> bool:
    """Return whether the user's sources refer to a function that seeds PyTorch."""
    return any(source.names & _SEEDING for source in user_sources())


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


def _local_files(name: str, importer: Path, roots: list[Path]) -> Iterator[Path]:
    """Yield the source files under `roots` that importing a dotted name would run."""
    level = len(name) - len(name.lstrip("."))
    for directory in importer.parents[level - 1 : level] if level else roots:
        for part in filter(None, name.split(".")):
            candidates = (directory / f"{part}.py", directory / part / "__init__.py")
            with suppress(OSError):
                yield from (file for file in candidates if file.is_file() and not is_installed(file))
            directory /= part


@cache
def read_source(file: Path) -> SourceFile:
    """Return what a source file refers to, which is nothing if it can't be parsed."""
    imports, names = set[str](), set[str]()
    with suppress(OSError, SyntaxError, ValueError, RecursionError):
        for node in ast.walk(ast.parse(file.read_bytes())):
            match node:
                case ast.Import(names=aliases):
                    imports |= {alias.name for alias in aliases}
                case ast.ImportFrom(module=module, names=aliases, level=level):
                    imports |= {"." * level + ".".join(filter(None, (module, alias.name))) for alias in aliases}
                    names |= {alias.name for alias in aliases}
                case ast.Call(
                    func=ast.Name("import_module" | "__import__") | ast.Attribute(attr="import_module"),
                    args=[ast.Constant(value=str(module)), *_],
                ):
                    imports.add(module)
                case ast.Name(id=name) | ast.Attribute(attr=name):
                    names.add(name)
                case _:
                    pass
    return SourceFile(frozenset(imports), frozenset(names))
