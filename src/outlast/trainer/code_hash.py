"""A hash of the user's code behind a `Trainer` subclass. Imports no torch."""

import os
import re
import site
import sys
import sysconfig
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import xxhash


def code_hash(trainer: type) -> str:
    """Hash a custom trainer's code: its classes, the user's modules, and the environment variables they mention."""
    classes = [cls for cls in trainer.__mro__[:-1] if not cls.__module__.startswith("outlast.trainer.")]
    texts = sorted(set(_sources({cls.__module__ for cls in classes})))
    names = {name for text in texts for name in re.findall(r"""["'](\w+)["']""", text)}
    variables = sorted((name, os.environ[name]) for name in names & os.environ.keys())
    attributes = [
        (cls.__qualname__, [item for item in vars(cls).items() if isinstance(item[1], int | float | str)])
        for cls in classes
    ]
    return xxhash.xxh3_64_hexdigest(ascii([texts, variables, attributes]).encode())


def _sources(included: set[str]) -> Iterator[str]:
    """Yield the text of the included modules, and of the imported ones that aren't installed or generated."""
    directories = [sysconfig.get_path(name) for name in ("stdlib", "platstdlib", "scripts")]
    directories += [*site.getsitepackages(), site.getusersitepackages(), str(Path(__file__).parents[1])]
    installed = tuple(directory + os.sep for directory in directories)
    for name, module in list(sys.modules.items()):
        try:
            file = object.__getattribute__(module, "__dict__").get("__file__")  # doesn't load a lazy module
        except AttributeError:
            continue
        if not isinstance(file, str) or not file.endswith(".py"):
            continue
        if name in included or not (file.startswith(installed) or name.startswith(("torch.", "_remote_module"))):
            with suppress(OSError):
                yield Path(file).read_text(encoding="utf-8", errors="replace")
