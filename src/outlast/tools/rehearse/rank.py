"""The entry point of a rehearsal's ranks, which keeps the program's writes and uploads from taking effect."""

import fcntl
import json
import os
import sys
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any

from outlast.config.context.launch_context import launch_context
from outlast.config.sources.precedence import Origin
from outlast.core.store.client.driver_isolation import allowing_drivers
from outlast.launch.rank import main as rank
from outlast.tools.rehearse.coordinator import RehearsalCoordinator
from outlast.tools.rehearse.observations import Observer
from outlast.tools.rehearse.recording import StepRecorder, disable_dropout, tie_randomness
from outlast.tools.rehearse.request import REQUEST, RehearsalRequest
from outlast.tools.replay.mirror import Mirror
from outlast.tools.replay.mirror_tree import MirrorTree
from outlast.utils.host.sockets import is_loopback
from outlast.utils.import_hooks import when_imported
from outlast.utils.user_program import Program


def run_rehearsal(values: dict[str, Any]) -> int:
    """Run one rank of a script or a trainer in the copy-on-write view, and return the exit code."""
    request = RehearsalRequest(**json.loads(os.environ[REQUEST]))
    launch_context.make_coordinator = partial(RehearsalCoordinator, request=request, observer=Observer(request.scratch))
    if request.recorded_samples is not None:
        tie_randomness(request.recorded_samples)
        if request.recorded_ranks > 1:
            disable_dropout()
        StepRecorder(request)
    if program := values["program"]:
        with request.mirror_dir.with_suffix(".lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            in_view = MirrorTree(request.mirror_dir).view_of_program(Program.from_dict(program))
        values = values | {"program": in_view.to_dict()}
    # `outlast.run` reads the store before the coordinator can replace the settings, so `store=` must lose here too.
    values = values | {"origins": values["origins"] | {"checkpoint.store": Origin.LAUNCHER}}
    if not request.allows_network:
        sys.addaudithook(_deny_other_hosts)
    when_imported("transformers.trainer", _skip_hub_uploads)
    mirror = Mirror(request.mirror_dir, request.run_dir, request.writable)
    mirror.denial = "the program deletes or moves {}, which a rehearsal must keep: give it a new output directory"
    launch_context.locate_save = mirror.copy_into_view
    if request.has_own_loops or (values["loops"] and values["loops"]["nests"]):
        from outlast.tools.rehearse.own_loops import rehearse_own_loops  # other programs load none of that

        values = rehearse_own_loops(request, values)
    mirror.enter(str(Path.cwd()))
    with allowing_drivers():  # a helper would escape the mirror and the ban on connections
        return rank.main(values)


def _deny_other_hosts(event: str, args: tuple[Any, ...]) -> None:
    """Deny Python's connections even without a network namespace, because a rehearsal has a leader, which uploads."""
    if event == "socket.connect" and isinstance(args[1], tuple) and not is_loopback(str(args[1][0])):
        raise PermissionError(f"a rehearsal doesn't connect to {args[1][0]}")


def _skip_hub_uploads(module: ModuleType) -> None:
    """Keep a trainer with `push_to_hub=True` from creating its repository, and from pushing checkpoints."""
    for name in ("init_hf_repo", "_push_from_checkpoint", "push_to_hub"):
        setattr(module.Trainer, name, lambda *_, **__: None)
