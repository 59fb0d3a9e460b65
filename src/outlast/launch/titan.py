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

from outlast.config.parser import last_value, take_config_file
from outlast.config.script_settings import IGNORED_SETTINGS
from outlast.config.torchtitan_args import TORCHTITAN_TRAIN, is_torchtitan_train
from outlast.errors import EXIT_FAILED, EXIT_OK, EXIT_REFUSED, ConfigError, UnavailableError
from outlast.launch.helper_process import module_command
from outlast.utils.log import logger
from outlast.utils.user_program import Program

PRELOAD_TITAN = (
    "torchtitan.trainer",
    "outlast.titan.trainer",
    "outlast.titan.torchft_trainer",
    "typeguard",
    "tyro._backends._tyro_backend",
)
"""Additional modules that the fork server preloads for torchtitan, which saves seconds per restart."""
RESOLVE_TIMEOUT_S = 600.0
_SHARD_DEGREE = "parallelism.data_parallel_shard_degree"
_SHARED_SETTINGS = tuple(
    f"checkpoint.{key}" for key in ("enable", "interval", "async_mode", "keep_latest_k", "load_step")
)
"""The settings that both programs have, and that take effect in either."""


def resolve_program(program: Program, options: Sequence[str]) -> tuple[Program, list[str]]:
    """Move the fault-tolerance settings of `torchtitan.train`, from its flags and its config, to the launcher.

    Returns:
        The program with the arguments that remain for torchtitan, and the launcher's options.

    Raises:
        ConfigError: An option is meant for torchtitan.
        SystemExit: The config is invalid, or torchtitan has printed its help.
    """
    check_outlast_options(options)
    request = json.dumps({"module_root": program.module_root, "args": program.args, "options": options})
    with tempfile.TemporaryDirectory(prefix="outlast-titan-") as directory:
        file = Path(directory, "resolved.json")
        command = module_command("outlast.titan.torchft_settings", file, request)
        try:
            code = subprocess.run(command, stdin=subprocess.DEVNULL, timeout=RESOLVE_TIMEOUT_S, check=False).returncode
        except subprocess.TimeoutExpired:
            raise UnavailableError(
                f"torchtitan's config didn't load within {RESOLVE_TIMEOUT_S:g} s: check what its module does on import"
            ) from None
        if code or not file.exists():  # the subprocess has printed why
            raise SystemExit(code if code in (EXIT_OK, EXIT_REFUSED) else EXIT_FAILED)
        resolved = json.loads(file.read_text())
    settings = [f"--ranks-per-group={resolved['ranks']}"] if resolved["ranks"] > 1 else []
    settings += resolved["settings"]
    if not any(last_value([*settings, *options], name) for name in ("run_dir", "job.run_dir")):
        settings.append(f"--run-dir={resolved['run_dir']}")  # so that the same command resumes, as in torchtitan
    return dataclasses.replace(program, target=TORCHTITAN_TRAIN, args=tuple(resolved["args"])), [*settings, *options]


def prepare_preload(program: Program) -> tuple[str, ...]:
    """Return the torchtitan modules for the fork server to preload, and let it find the copy that the program would."""
    if is_torchtitan_train(program):
        name, root = last_value(program.args, "module") or "", Path(program.module_root)
        registries = [f"torchtitan.{package}.{name}.config_registry" for package in ("models", "experiments")]
        modules = [*registries, name, f"{name}.config_registry"]
    elif program.module_root or b"sys.path" in Path(program.target).read_bytes():  # it may choose another copy
        return ()
    else:
        root, modules = Path(program.target).resolve().parent, _imports(Path(program.target))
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


def check_outlast_options(options: Sequence[str]) -> None:
    """Reject options before `--` that are meant for torchtitan, and log which program gets an ambiguous one.

    Raises:
        ConfigError: An option is torchtitan's, or a setting that only the built-in trainer would use.
    """
    ambiguous = list[str]()
    for flag in (option.partition("=")[0] for option in options if option.startswith("--")):
        name = flag[2:].replace("-", "_").replace(".no_", ".")
        if name in ("module", _SHARD_DEGREE, *IGNORED_SETTINGS):
            raise _misplaced(flag)
        if name in _SHARED_SETTINGS:
            ambiguous.append(flag)
    if (file := take_config_file(options)[0]) and not file.endswith(".toml"):
        raise _misplaced("--config")
    if ambiguous:
        logger.info(
            f"outlast: applying {', '.join(ambiguous)} to outlast's checkpoints; the flags for torchtitan's own "
            "checkpoints go after `--`"
        )


def _misplaced(flag: str) -> ConfigError:
    return ConfigError(
        f"{flag} is among outlast's options, but torchtitan has to read it: put torchtitan's arguments after `--`, as "
        f"in `outlast launch -m {TORCHTITAN_TRAIN} --groups 2 -- --module llama3 --config llama3_debugmodel`"
    )
