"""The main function of a replay's rank process: `python -m outlast.tools.replay.rank REQUEST PARENT_PID`.

`outlast replay` recomputes steps of a recorded run. It starts this process, which runs the user's script or the
built-in trainer again, but with a `ReplayCoordinator` in place of the peers. The program sees the file system through
a `Mirror`, a copy-on-write view, so that it changes none of the run's files.

A replay can fail or differ for reasons outside the run: the program may need the network, or read a file that has
been edited since. This process notes both in files that the request names, so that its parent can explain the result.
"""

import json
import pkgutil
import re
import sys
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import torch

from outlast.config.context.launch_context import launch_context
from outlast.config.context.rank_plan import RankPlan
from outlast.config.settings import Settings
from outlast.config.sources.script_options import ScriptOptions
from outlast.config.sources.script_settings import load_script_settings
from outlast.config.trainer_entry_points import REPLAY_RANK
from outlast.core.store.client.driver_isolation import allowing_drivers
from outlast.launch.rank.script_rank import run_program
from outlast.launch.rank.unmodified.after_training import AfterTraining
from outlast.launch.rank.unmodified.listing_order import follow_record
from outlast.launch.rank.unmodified.supervision import prepare_script
from outlast.programs.api.checks.parity import PARITY
from outlast.programs.records.script_start import ScriptStart, read_start
from outlast.programs.state.fingerprint.random_init import first_seed
from outlast.tools.replay.coordinator import INCARNATION, ReplayCoordinator, on_this_host, recorded_fault_tolerance
from outlast.tools.replay.inspection import ScriptInspector
from outlast.tools.replay.mirror import Mirror
from outlast.tools.replay.request import ReplayRequest
from outlast.utils.processes.entry_point import run_command
from outlast.utils.processes.parent_death import die_with_parent
from outlast.utils.processes.safe_stdout import fast_exit
from outlast.utils.user_program import Program

_MAX_NOTED_INPUTS = 10
_NOT_AN_INPUT = re.compile(r"^/(dev|proc|sys|etc|run)/|/(site-packages|dist-packages|\.cache)/|\.(pyc?|lock)$")
"""Matches the paths of system files, installed packages, caches, code and locks."""


def main(args: list[str]) -> int:
    """Recompute the requested steps. On success the coordinator ends the process, so this returns only an error."""
    die_with_parent(int(args[1]))
    request = ReplayRequest.read(args[0])
    launch_context.shares = (request.shares[0], request.shares[1]) if request.shares else None
    launch_context.recorded_seed = request.trajectory.get("seed")
    if not request.allows_network:
        sys.addaudithook(partial(_note_connection, request))
    mirror = Mirror(request.mirror_dir, Path(request.run_dir), request.writable)
    mirror.on_read = partial(_note_if_modified, request, mirror, set())
    mirror.enter(request.directory)
    with allowing_drivers():  # a helper would escape the mirror
        if request.program:
            return _run_script(request)
        replay_trainer = pkgutil.resolve_name(REPLAY_RANK)  # by name, because the tools don't import the trainer
        return replay_trainer(request)


def _note_connection(request: ReplayRequest, event: str, args: tuple[Any, ...]) -> None:
    """Report the address of a connection, because its error omits it, and the program may ignore that error."""
    if event == "socket.connect":
        address = args[1]  # the arguments are (socket, address)
    elif event == "socket.getaddrinfo":
        address = args  # the arguments are (host, port, ...)
    else:
        return
    if isinstance(address, tuple) and all(address[:2]):
        request.connection_file.write_text(f"{address[0]}:{address[1]}")


def _note_if_modified(request: ReplayRequest, mirror: Mirror, noted: set[Path], path: Path) -> None:
    """Report a file that the program reads if it is newer than the run, because it may hold other data or settings."""
    if path in noted or len(noted) >= _MAX_NOTED_INPUTS:
        return
    if path in mirror.written or _NOT_AN_INPUT.search(str(path)):
        return
    with suppress(OSError):
        if _is_modified_input(request, path):
            noted.add(path)
            with request.modified_inputs_file.open("a") as file:
                print(json.dumps(str(path)), file=file)


def _is_modified_input(request: ReplayRequest, path: Path) -> bool:
    """Return whether a file that isn't the run's or the replay's own was modified between the run and the replay."""
    if path.is_relative_to(request.run_dir) or path.is_relative_to(Path(request.scratch).parent):
        return False
    return path.is_file() and request.trained_at < path.stat().st_mtime < request.replayed_at


def _script_settings(request: ReplayRequest) -> Settings:
    """Return the settings of a replayed script, which accumulates gradients as the recorded run did."""
    config = load_script_settings(request.overrides)
    accumulation = request.trajectory.get("accumulation", config.training.accumulation)
    training = replace(config.training, accumulation=accumulation, deterministic=request.deterministic)
    checkpoint = replace(config.checkpoint, allow_change=(PARITY,))  # the run has trained with any such difference
    return replace(config, training=training, checkpoint=checkpoint)


def _run_script(request: ReplayRequest) -> int:
    """Run the user's script as a launched rank would, but with the replay's coordinator."""
    assert request.program
    program = Program.from_dict(request.program)
    config = _script_settings(request)
    launch_context.make_coordinator = partial(
        ReplayCoordinator, request=request, inspector=ScriptInspector, config_text=""
    )

    plan = RankPlan(config, INCARNATION, program=program, options=ScriptOptions.from_dict(request.script_options))

    def prepare() -> AfterTraining:
        if seed := first_seed(Path(request.run_dir)):  # so that an unseeded script initializes the same weights
            torch.manual_seed(seed)
        return prepare_script(replace(plan, config=recorded_fault_tolerance(config, request)))

    launch_context.holds_run_lock = True
    start = read_start(Path(request.run_dir)) or ScriptStart()
    follow_record(request.run_dir, "", start.shares_listings)
    return run_program(replace(plan, config=on_this_host(config, request)), start, prepare)


if __name__ == "__main__":
    fast_exit(run_command(main, sys.argv[1:]))
