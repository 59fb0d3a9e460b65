"""Prepares the replay of one segment: the command that trained it, and a scratch run directory with its checkpoint."""

import json
import os
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from outlast.config import DEFAULT_TRAINER
from outlast.core.run_dir import checkpoint_files
from outlast.core.run_dir.checkpoint_files import CONFIG
from outlast.core.run_dir.rollback import host_metadata
from outlast.core.run_dir.run_identity import differences
from outlast.errors import ConfigError, UserError
from outlast.tools.replay.mirror_tree import MirrorTree
from outlast.tools.replay.pinned_checkpoint import PinnedCheckpoint
from outlast.tools.replay.record import Segment
from outlast.tools.replay.request import ReplayRequest
from outlast.utils.user_program import Program

STARTING_POINTS = ("starting_point", "trainer", "torchtitan")
"""Where the integrations record, in the run directory, the framework checkpoint from which a run began."""
_STARTUP_S = 3600.0
"""How long before its first step a program may have written its first outputs."""


@dataclass(frozen=True)
class ReplayOptions:
    """What a user may change in a replay.

    Attributes:
        program: A script to run instead of the recorded one.
        program_args: Arguments instead of the recorded ones.
        overrides: Settings, as `--section.key=value`.
        ranks: The number of ranks, or 0 for the run's.
        tokenizer: A tokenizer for the samples.
        shows_output: Whether the program's output goes to stderr.
        writable: Further directories that the program may change.
        allows_network: Whether it may use the network.
    """

    program: Program | None = None
    program_args: tuple[str, ...] | None = None
    overrides: tuple[str, ...] = ()
    ranks: int = 0
    tokenizer: str = ""
    shows_output: bool = False
    writable: Sequence[str] = ()
    allows_network: bool = False


def make_request(run_dir: Path, segment: Segment, options: ReplayOptions, scratch: Path) -> ReplayRequest:
    """Return the request that recomputes a segment from the initial weights, and neither inspects nor saves.

    Raises:
        UserError: The program is unknown or missing, or an option contradicts the record.
    """
    process = segment.process
    trajectory = dict(segment.process.start.trajectory)
    for name in (arg.lstrip("-").partition("=")[0] for arg in options.overrides):
        if name in trajectory:
            raise ConfigError(
                f"--{name} affects the weights, so a replay uses the recorded {trajectory[name]!r}: omit it"
            )
    directory = process.program.directory if process.program and not options.program else ""
    program = _script(run_dir, segment, options) if process.start.is_script else None
    threads = process.start.platform.get("threads") or trajectory.get("threads")
    has_own_threads = any(arg.startswith("--training.threads") for arg in options.overrides)
    is_built_in = not program and trajectory.get("job.trainer") == DEFAULT_TRAINER  # it only downloads into caches
    return ReplayRequest(
        scratch=str(scratch),
        run_dir=str(run_dir.absolute()),
        end=segment.end,
        trajectory=trajectory,
        groups=(process.start.groups or 2) if segment.is_replicated else 0,
        ranks=options.ranks or process.start.ranks,
        threads=threads if type(threads) is int and not has_own_threads else 0,
        deterministic=process.start.platform.get("deterministic") is not False,
        digest_version=max(2, process.start.digest_version),  # those of version 1 can't be computed any more
        trained_at=process.start.t,
        replayed_at=time.time(),
        directory=directory if directory and Path(directory).is_dir() else str(Path.cwd()),
        program=program and program.to_dict(),
        script_options=process.program.options.to_dict() if process.program else {},
        config_text="" if program else _config_text(run_dir, segment, options),
        overrides=[*options.overrides],
        tokenizer=options.tokenizer,
        shows_output=options.shows_output,
        writable=["/"] if is_built_in else [str(scratch.parent), *options.writable],
        allows_network=is_built_in or options.allows_network,
        shares=segment.shares,
    )


def _script(run_dir: Path, segment: Segment, options: ReplayOptions) -> Program:
    recorded = segment.process.program and segment.process.program.program
    if earlier := segment.process.program and not options.program and segment.process.program.earlier_runs:
        raise UserError(
            f"{run_dir} is run number {earlier + 1} of its process, and a replay would have to repeat the others: "
            "name a script that starts only this run, as in `outlast replay RUN --step N train.py -- ARGS`"
        )
    remedy = "name it, as in `outlast replay RUN --step N train.py -- ARGS`"
    if not (program := options.program or recorded):
        raise UserError(f"{run_dir} doesn't record a script file, so a notebook or an earlier release ran it: {remedy}")
    if not program.module_root and not Path(program.target).is_file():
        raise UserError(
            f"{program.target}, which a replay of {run_dir} has to run, doesn't exist: restore it or {remedy}"
        )
    args = options.program_args if options.program_args is not None else recorded.args if recorded else ()
    target = program.target if program.module_root else os.path.realpath(program.target)
    return replace(program, target=target, args=args)


def _config_text(run_dir: Path, segment: Segment, options: ReplayOptions) -> str:
    """Return the stored config whose input paths are most likely the segment's."""
    start = segment.process.start
    if options.program or options.program_args is not None:
        raise ConfigError(f"{run_dir} was trained by a Trainer, not by a script: omit the script and its arguments")
    if start.trainer != "Trainer" and start.trajectory.get("job.trainer") == DEFAULT_TRAINER:
        raise UserError(
            f"{run_dir} was trained by the class {start.trainer}, which its config doesn't name: only runs that set "
            "job.trainer can be replayed"
        )
    steps = checkpoint_files.checkpoint_steps(run_dir)
    stored = ((step, checkpoint_files.read_metadata(run_dir, step) or {}) for step in steps)
    same = [step for step, metadata in stored if metadata.get("trajectory") == start.trajectory]
    for directory in (*(checkpoint_files.checkpoint_path(run_dir, step) for step in same), run_dir):
        with suppress(OSError, ValueError):  # a live run may have pruned the checkpoint
            return (directory / CONFIG).read_text(encoding="utf-8")
    raise UserError(f"{run_dir / CONFIG} can't be read, and no checkpoint has the run's settings: restore it")


def with_mirror(request: ReplayRequest, run_started_at: float) -> ReplayRequest:
    """Prepare the program's view of the file system, and return the request that runs the script from within it."""
    tree = MirrorTree(request.mirror_dir)
    program = Program.from_dict(request.program) if request.program else None
    if program or request.trajectory.get("job.trainer") != DEFAULT_TRAINER:
        tree.detach_outputs(Path(request.directory), run_started_at - _STARTUP_S, Path(request.run_dir))
    return replace(request, program=tree.view_of_program(program).to_dict()) if program else request


def with_checkpoint(request: ReplayRequest, checkpoint: PinnedCheckpoint | None) -> ReplayRequest:
    """Fill the scratch run directory, and return the request that starts from a checkpoint, if one is given."""
    scratch = request.scratch_run_dir
    scratch.mkdir()
    for name in STARTING_POINTS:
        _link_tree(Path(request.run_dir, name), scratch / name)
    if not checkpoint:
        return request
    step = checkpoint.step
    metadata = checkpoint.metadata
    if metadata.get("ends"):  # the run has later steps, so it was reopened
        (scratch / "reopened.json").write_text(json.dumps({"step": step, "ended_at": metadata.get("ended_at", 0.0)}))
    changed = [*differences(metadata["trajectory"], request.trajectory)]
    is_unchanged = not changed and not metadata.get("ends") and metadata.get("ranks") == request.ranks
    return replace(request, allow_change=changed, checks_start=is_unchanged, descriptors=checkpoint.link_into(scratch))


def with_output(request: ReplayRequest, output: Path) -> ReplayRequest:
    """Return the request that also writes its last step's checkpoint into a run directory."""
    output.mkdir(exist_ok=True)
    request = replace(request, output=str(output.resolve()), writable=[*request.writable, str(output.resolve())])
    return replace(request, metadata=host_metadata(Path(request.run_dir), request.end))


def _link_tree(source: Path, destination: Path) -> None:
    for file in filter(Path.is_file, source.rglob("*")):
        link = destination / file.relative_to(source)
        link.parent.mkdir(parents=True, exist_ok=True)
        link.symlink_to(file)
