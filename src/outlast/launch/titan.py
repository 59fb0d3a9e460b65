"""What `outlast launch` does for a program that trains with torchtitan, before any rank starts."""

import ast
import contextlib
import dataclasses
import json
import os
import subprocess
import tempfile
from collections.abc import Sequence
from pathlib import Path

from outlast.config.sources.parser import Sources, last_value
from outlast.config.sources.precedence import Candidate, Origin
from outlast.config.sources.torchtitan_args import (
    TORCHTITAN_TRAIN,
    check_outlast_options,
    is_torchtitan_train,
    torchtitan_sources,
)
from outlast.errors import EXIT_FAILED, EXIT_OK, EXIT_REFUSED, UnavailableError
from outlast.launch.command_line.setting_sources import run_dir_of
from outlast.utils.processes.helper_process import module_command
from outlast.utils.user_program import Program

PRELOAD_TITAN = (
    "torchtitan.trainer",
    "outlast.titan.trainer",
    "outlast.titan.from_torchft.torchft_trainer",
    "typeguard",
    "tyro._backends._tyro_backend",
)
"""Additional modules that the fork server preloads for torchtitan, which saves seconds per restart."""
RESOLVE_TIMEOUT_S = 600.0


def resolve_program(program: Program, options: Sequence[str]) -> tuple[Program, Sources]:
    """Move the fault-tolerance settings of `torchtitan.train`, from its flags and its config, to the launcher.

    Returns:
        The program with the arguments that remain for torchtitan, and the sources of the launcher's settings.

    Raises:
        ConfigError: An option is meant for torchtitan.
        SystemExit: The config is invalid, or torchtitan has printed its help.
    """
    check_outlast_options(options)
    request = json.dumps({"module_root": program.module_root, "args": program.args, "options": options})
    with tempfile.TemporaryDirectory(prefix="outlast-titan-") as directory:
        file = Path(directory, "resolved.json")
        command = module_command("outlast.titan.from_torchft.torchft_settings", file, request)
        try:
            code = subprocess.run(command, stdin=subprocess.DEVNULL, timeout=RESOLVE_TIMEOUT_S, check=False).returncode
        except subprocess.TimeoutExpired:
            raise UnavailableError(
                f"torchtitan's config didn't load within {RESOLVE_TIMEOUT_S:g} s: check what its module does on import"
            ) from None
        if code or not file.exists():  # the subprocess has printed why
            raise SystemExit(code if code in (EXIT_OK, EXIT_REFUSED) else EXIT_FAILED)
        resolved = json.loads(file.read_text())
    sources = torchtitan_sources(program, options, resolved["settings"])
    if resolved["ranks"] > 1:
        sources = sources.add([Candidate("ranks_per_group", resolved["ranks"], Origin.DEFAULT)])
    if not run_dir_of(sources):  # so that the same command resumes, as in torchtitan
        sources = sources.add([Candidate("run_dir", resolved["run_dir"], Origin.TORCHTITAN)])
    return dataclasses.replace(program, target=TORCHTITAN_TRAIN, args=tuple(resolved["args"])), sources


def prepare_preload(program: Program) -> tuple[str, ...]:
    """Return the torchtitan modules for the fork server to preload, and let it find the copy that the program would."""
    if is_torchtitan_train(program):
        name = last_value(program.args, "module") or ""
        root = Path(program.module_root)
        registries = [f"torchtitan.{package}.{name}.config_registry" for package in ("models", "experiments")]
        modules = [*registries, name, f"{name}.config_registry"]
    elif program.module_root or b"sys.path" in Path(program.target).read_bytes():  # it may choose another copy
        return ()
    else:
        root = Path(program.target).resolve().parent
        modules = _imports(Path(program.target))
    # The user's own modules may run torch operations or start threads, which a fork server must not.
    if not (modules := [name for name in modules if name.partition(".")[0] in ("torchtitan", "torchtitan_recipes")]):
        return ()
    if (root / "torchtitan" / "__init__.py").is_file():  # a clone
        os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, (str(root), os.environ.get("PYTHONPATH"))))
    return (*PRELOAD_TITAN, *modules)


def _imports(script: Path) -> list[str]:
    """Return the dotted names that a script imports anywhere."""
    names = set[str]()
    with contextlib.suppress(SyntaxError, ValueError, RecursionError):
        for node in ast.walk(ast.parse(script.read_bytes())):
            if isinstance(node, ast.Import | ast.ImportFrom):
                prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
                names |= {prefix + alias.name for alias in node.names}
    return sorted(names)
