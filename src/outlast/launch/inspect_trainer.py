"""Inspects the user's trainer, callbacks and metric backends through a short-lived subprocess.

Their modules import torch, which the launcher must not: it has to start instantly and supervise processes for days.
The subprocess is `outlast.launch.inspect_trainer_process`.
"""

import dataclasses
import os
import socket
import subprocess
import sys
from typing import Any

from outlast.config import DEFAULT_TRAINER, Config
from outlast.errors import ConfigError
from outlast.launch import ipc
from outlast.launch.helper_process import module_command, start_helper
from outlast.trainer.config.custom_sections import rebuild_config_class
from outlast.utils.user_program import Program

_MODULE = "outlast.launch.inspect_trainer_process"


class TrainerInspector:
    """Inspects the trainer class named by `job.trainer` in a subprocess, so that the launcher never imports torch.

    The subprocess starts only when user code must be imported.

    Args:
        spec: The trainer, as `module:Class`.

    Raises:
        ConfigError: The trainer can't be loaded.
    """

    def __init__(self, spec: str) -> None:
        self.config_class: type[Config] = Config
        self.reads_corpus = True
        """Whether the trainer reads the corpus at `data.path`."""
        self.code_hash = ""
        """The hash of a custom trainer's source."""
        self._sock: socket.socket | None = None
        self._child: subprocess.Popen[bytes] | None = None
        if spec != DEFAULT_TRAINER:
            description = self._request({"trainer": spec}, f"job.trainer = {spec!r}")
            self.reads_corpus, self.code_hash = description["reads_corpus"], description["code"]
            self.config_class = rebuild_config_class(description["config"])

    def check(self, config: Config) -> None:
        """Validate a config with the user's own config sections, callbacks and metric backends.

        Raises:
            ConfigError: One of them rejects the config.
        """
        if self._sock is not None or config.job.callbacks or config.metrics.backends:
            self._request({"check": dataclasses.asdict(config)}, "job.callbacks or metrics.backends")

    def check_module(self, program: Program) -> None:
        """Check in the subprocess that the module given with `-m` exists, which imports its parent packages.

        Raises:
            ConfigError: The module can't be run with `-m`.
        """
        self._request({"program": dataclasses.replace(program, args=()).to_dict()}, f"-m {program.target}")

    def _request(self, request: dict[str, Any], subject: str) -> dict[str, Any]:
        """Return the subprocess's response. `subject` names the user's code, in case the subprocess dies."""
        if self._sock is None:
            self._sock, child_end = ipc.pair()
            with child_end:  # what the user's code prints on import goes to stderr
                fd = child_end.fileno()
                self._child = start_helper(
                    _MODULE, fd, os.getpid(), stdout=sys.__stderr__, pass_fds=[fd], start_new_session=False
                )
        try:
            ipc.send(self._sock, request)
            response, _ = ipc.receive(self._sock)
        except OSError:
            response = None
        if response is None:
            assert self._child is not None
            raise ConfigError(f"{subject}: the process exited with code {self._child.wait()} while importing it")
        if "error" in response:
            raise ConfigError(response["error"])
        return response

    def close(self) -> None:
        """Kill the subprocess that imports the user's code, if it was started."""
        if self._sock is not None and self._child is not None:
            self._sock.close()
            self._child.kill()
            self._child.wait()
            self._sock = None

    def __enter__(self) -> "TrainerInspector":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def show_help(spec: str) -> int:
    """Print the help of `outlast launch`, including a custom trainer's config sections, and return the exit code."""
    return subprocess.run(module_command(_MODULE, "--help", spec), check=False).returncode
