"""The subprocess in which `TrainerInspector` imports and checks the user's classes.

    python -P -m outlast.launch.inspect_trainer_process SOCKET_FD PARENT_PID
    python -P -m outlast.launch.inspect_trainer_process --help MODULE:CLASS

The first form answers the requests {"trainer": spec}, {"check": config} and {"program": program}. The second prints
the help of `outlast launch`, including the trainer's custom config sections.
"""

import dataclasses
import os
import socket
import sys
from typing import Any

from outlast.config import Config, check_section, load_config
from outlast.errors import ConfigError
from outlast.launch import ipc
from outlast.launch.forkserver import config_from_dict
from outlast.trainer.code_hash import code_hash
from outlast.trainer.config.custom_sections import describe_config_class, with_options
from outlast.trainer.reserved_names import shadowing_warnings
from outlast.utils.entry_point import run_command
from outlast.utils.log import STDERR, logger
from outlast.utils.parent_death import die_with_parent
from outlast.utils.user_program import Program


def _describe_trainer(spec: str) -> dict[str, Any]:
    from outlast.trainer.loader import config_class, load_trainer, replaces_hook

    trainer = load_trainer(spec)
    config = describe_config_class(config_class(trainer))
    for line in shadowing_warnings(trainer):
        logger.warning(f"outlast: {line}", extra=STDERR)
    return {"reads_corpus": not replaces_hook(trainer, "open_data"), "code": code_hash(trainer), "config": config}


def _check_config(config: Config) -> None:
    from outlast.trainer.backends import load_backends
    from outlast.trainer.callbacks import load_callbacks

    load_callbacks(config.job.callbacks)
    load_backends(config.metrics)
    for section in dataclasses.fields(config):
        check_section(config, section.name)


def _handle_request(request: dict[str, Any]) -> dict[str, Any]:
    try:
        if "trainer" in request:
            return _describe_trainer(request["trainer"])
        if "program" in request:
            Program.from_dict(request["program"]).check_module()
        else:
            _check_config(config_from_dict(request["check"]))
    except ConfigError as e:
        return {"error": str(e)}
    return {}


def _print_help(args: list[str]) -> int:
    from outlast.launch.options import LaunchConfig  # slow, and only needed here
    from outlast.trainer.loader import config_class, load_trainer

    cls = with_options(LaunchConfig, config_class(load_trainer(args[0])))
    load_config(None, ["--help"], cls=cls, prog="outlast launch")
    return 0


def _main(args: list[str]) -> int:
    if args[0] == "--help":
        return run_command(_print_help, args[1:])
    die_with_parent(int(args[1]))  # importing the user's module may take a long time
    with socket.socket(fileno=int(args[0])) as sock:
        sock.set_inheritable(False)
        while (request := ipc.receive(sock)[0]) is not None:
            ipc.send(sock, _handle_request(request))
    return 0


if __name__ == "__main__":
    code = _main(sys.argv[1:])
    sys.stdout.flush()
    os._exit(code)  # don't wait for threads that the user's modules started
