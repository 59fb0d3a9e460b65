"""The command `outlast branch`, which starts a new run from a step of another, without the data of some steps."""

import contextlib
import json
import pkgutil
import shlex
import shutil
import signal
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from outlast.audit.event_source import open_run
from outlast.config import Settings, kept_toml
from outlast.config.skipped_batches import SKIP_BATCHES, format_spans, parse_spans
from outlast.config.sources.script_options import ScriptOptions
from outlast.config.trainer_entry_points import BRANCH_CONFIG
from outlast.core.events import VERSION, event_files, kinds, rollback_log, to_line
from outlast.core.run_dir import checkpoint_files, rollback
from outlast.core.run_dir.checkpoint_files import CONFIG
from outlast.core.run_dir.new_run import check_new_run_dir
from outlast.core.run_dir.run_identity import differences
from outlast.errors import EXIT_OK, StorageError, UserError
from outlast.tools.branch_events import Cut, copy_events
from outlast.tools.branch_plan import BranchPlan, plan_branch
from outlast.tools.replay.command import add_sandbox_arguments, save_checkpoint
from outlast.tools.replay.record import RunRecord
from outlast.tools.replay.segment_setup import STARTING_POINTS, ReplayOptions
from outlast.utils.files.atomic_fs import PRIVATE, move, staging_dir, sync, unique_suffix, write_atomic
from outlast.utils.messages.cli_args import Parser
from outlast.utils.messages.plain_text import single_line
from outlast.utils.processes.signals import handle_stop_signals

_SHARED_DIRS = ("programs", "start", "hash_seed", *STARTING_POINTS)
"""The records of how a run's processes were started, to which the copied events and a script's resume refer."""


def branch_command(args: Sequence[str]) -> int:
    """Run `outlast branch RUN NEW [--skip STEPS] [--step N]` and return the exit code.

    Raises:
        UserError: The arguments are invalid, the run can't be branched, or NEW can't be written.
    """
    run_dir, new, skip, step, options = _parse_arguments(args)
    check_new_run_dir(new, run_dir)
    rollbacks = rollback_log.read_all(run_dir)
    with open_run(str(run_dir)) as recorded:
        plan = plan_branch(str(run_dir), recorded, skip, step)
    config: Settings | None = None if plan.is_script else pkgutil.resolve_name(BRANCH_CONFIG)(run_dir, plan)
    hosts = rollback.host_metadata(run_dir, step)
    try:
        with staging_dir(new.resolve()) as staged:
            command = _train_command(new, plan, config) if config else _record_script(run_dir, staged, new, plan)
            if step:
                _write_checkpoint(run_dir, staged, plan, config, hosts, options)
            _write_events(run_dir, staged, plan)
            for name in (name for name in _SHARED_DIRS if (run_dir / name).is_dir()):
                shutil.copytree(run_dir / name, staged / name, ignore=shutil.ignore_patterns("output-*"))
            rollback_log.append_new(staged, (rollback_log.Rollback(*entry) for entry in hosts["barred"].items()))
            if config:
                write_atomic(staged / CONFIG, kept_toml(config), PRIVATE if config.alerts.to else 0o644)
            if rollback_log.read_all(run_dir) != rollbacks:
                raise StorageError(f"{run_dir} was rolled back while it was being read: repeat the command")
            sync(staged)
            move(staged, new.resolve(), CONFIG)
        sync(new.resolve().parent)
    except OSError as e:
        raise StorageError(
            f"{new} can't be created: {e.strerror} ({e.filename or new}); check the disk space and the permissions"
        ) from None
    for line in _report(run_dir, new, plan, command):
        print(single_line(line))
    return EXIT_OK


def _parse_arguments(args: Sequence[str]) -> tuple[Path, Path, tuple[range, ...], int, ReplayOptions]:
    """Return the parent's directory, the branch's, the steps to skip, the last shared step, and how to replay it."""
    description = "Start a new run from a step of another, without the data of some steps. RUN is not modified."
    parser = Parser("outlast branch", description=description, allow_abbrev=False)
    parser.add_argument("run", metavar="RUN", type=Path, help="run directory; may be live")
    parser.add_argument("new", metavar="NEW", type=Path, help="run directory to create")
    text = "built-in trainer: steps whose data to leave out, such as 41330:41340,41400 (both ends included)"
    parser.add_argument("--skip", metavar="STEPS", action="append", default=[], help=text)
    text = "last step that the branch shares with RUN (default: the one before the first skipped step)"
    parser.add_argument("--step", metavar="N", type=int, help=text)
    add_sandbox_arguments(parser)
    options = parser.parse_args(args)
    skip = parse_spans(",".join(options.skip), "--skip")
    if not skip and options.step is None:
        raise UserError("neither --skip nor --step is given: expected the steps to skip, or the last step to share")
    step = skip[0].start - 1 if options.step is None else options.step
    if step < 0:
        raise UserError(f"--step {step}: expected 0 or more")
    if skip and step >= skip[0].start:
        raise UserError(
            f"--step {step} would keep step {skip[0].start}, which --skip leaves out: expected at most --step "
            f"{skip[0].start - 1}"
        )
    replay = ReplayOptions(writable=options.allow_write, allows_network=options.allow_network)
    return options.run.expanduser(), options.new.expanduser(), skip, step, replay


def _write_checkpoint(
    run_dir: Path,
    staged: Path,
    plan: BranchPlan,
    config: Settings | None,
    hosts: Mapping[str, Any],
    options: ReplayOptions,
) -> None:
    """Write the state after the last shared step as a checkpoint of the branch, so that resuming it changes nothing."""
    scratch = staged / "scratch"
    if not _copy_checkpoint(run_dir, plan.step, scratch):
        handle_stop_signals(signal.default_int_handler)  # unwinding stops the replay and removes its files
        save_checkpoint(run_dir, plan.step, scratch, options)
    directory = checkpoint_files.checkpoint_path(scratch, plan.step)
    metadata = checkpoint_files.read_metadata_in(directory)
    files = checkpoint_files.read_manifest(directory)["files"]
    # The skipped batches count as set from the start, which tells the branch from its parent to a checkpoint store.
    changed = differences(metadata["trajectory"], plan.fingerprint)
    metadata["changes"] += [[plan.step, key, *values] for key, values in changed.items() if key != SKIP_BATCHES]
    metadata |= {**hosts, "barred": metadata.get("barred", {}) | hosts["barred"], "trajectory": plan.fingerprint}
    texts = {"state.json": json.dumps(metadata, indent=1, sort_keys=True) + "\n"}
    texts |= {CONFIG: kept_toml(config)} if config else {}
    for name, text in texts.items():
        (directory / name).write_text(text, encoding="utf-8")
        files[name] = checkpoint_files.manifest_entry(directory / name)
    checkpoint_files.checkpoints_dir(staged).mkdir()
    checkpoint_files.install(directory, staged, plan.step, files)
    shutil.rmtree(scratch)


def _copy_checkpoint(run_dir: Path, step: int, destination: Path) -> bool:
    """Copy a run's checkpoint to another run directory. Return False, and copy nothing, if there is no valid one."""
    if not checkpoint_files.is_valid(run_dir, step, None):
        return False
    source, copy = (checkpoint_files.checkpoint_path(directory, step) for directory in (run_dir, destination))
    copy.mkdir(parents=True)
    # A live run may prune the checkpoint meanwhile, so the copy is what gets verified.
    with contextlib.suppress(FileNotFoundError):
        for file in source.iterdir():
            shutil.copyfile(file, copy / file.name)
    if checkpoint_files.is_valid(destination, step):
        return True
    shutil.rmtree(destination)
    return False


def _write_events(run_dir: Path, staged: Path, plan: BranchPlan) -> None:
    """Copy the events of the shared steps, and add the `branch` event."""
    directory = staged / "events"
    parent = str(run_dir.resolve())
    directory.mkdir()
    if plan.last_commit:
        cut = Cut(plan.step, plan.last_commit.t, f"branched from {parent} after step {plan.step}")
        copy_events(event_files(run_dir), directory, cut, plan.suspect)
    fields = kinds.Branch(step=plan.step, parent=parent, skip=format_spans(plan.skip), changes=plan.changes)
    event = {"v": VERSION, "t": round(time.time(), 6), "kind": "branch", **fields}
    write_atomic(directory / f"branch.{unique_suffix()[:8]}.jsonl", to_line(event))
    sync(directory)


def _report(run_dir: Path, new: Path, plan: BranchPlan, command: str) -> Iterator[str]:
    """Yield the lines that describe the new branch. The last one has the command that trains it."""
    text = f"{new} branches from {run_dir} after step {plan.step}"
    plural = "s" if sum(map(len, plan.skip)) > 1 else ""
    yield text + (f", without the data of step{plural} {format_spans(plan.skip)}" if plan.skip else "")
    if plan.later_changes:
        yield f"note: {run_dir} later changed {', '.join(plan.later_changes)}; the branch keeps the earlier values"
    yield from (f"warning: {suspect.describe(new)}" for suspect in plan.suspect)
    if plan.is_script:
        yield "note: the script's own outputs and store= are still those of the parent: change them first"
    yield f"to train it: {command}"


def _train_command(new: Path, plan: BranchPlan, config: Settings) -> str:
    new = new.absolute() if str(new).startswith("-") else new
    if config.fault_tolerance.enable:
        return shlex.join(["outlast", "launch", *_launch_options(new, config.fault_tolerance.group_size, plan.ranks)])
    return shlex.join(["outlast", "train", "--config", str(new / CONFIG), f"--job.run_dir={new}"])


def _launch_options(new: Path, groups: int, ranks: int) -> list[str]:
    return ["--run-dir", str(new), "--groups", str(groups), *(["--ranks-per-group", str(ranks)] if ranks > 1 else [])]


def _script_flags(options: ScriptOptions, plan: BranchPlan, is_deterministic: bool) -> list[str]:
    """Return the launcher's flags for the settings in which the parent's script differed from the defaults."""
    flags: list[str] = []
    if options.survive is not None:
        flags.append(f"--survive={options.survive}")
    if options.gpus_per_rank:
        flags.append(f"--gpus-per-rank={options.gpus_per_rank}")
    threads = plan.fingerprint.get("threads", 1)
    if threads != 1:
        flags.append(f"--training.threads={threads}")
    if not is_deterministic:
        flags.append("--training.deterministic=false")
    accumulation = plan.fingerprint.get("accumulation")
    default_accumulation = "float" if options.data_parallel else "exact"
    if accumulation not in (None, default_accumulation):
        flags.append(f"--training.accumulation={accumulation}")
    return flags


def _record_script(run_dir: Path, staged: Path, new: Path, plan: BranchPlan) -> str:
    """Store how the parent's script was started, for `outlast launch --run-dir`, and return the branch's command."""
    record = RunRecord(run_dir, range(0))
    process = record.committers(min(plan.step + 1, record.last_step))[0]
    recorded = process.program
    program = recorded.program if recorded else None
    if not recorded or not program or recorded.earlier_runs:
        return f"run the script with {new.absolute()} as its run directory"
    target = ["-m", program.target] if program.module_root else [program.target]
    words = ["outlast", "launch", *target]
    words += _launch_options(new.absolute(), process.start.groups or 1, plan.ranks)
    is_deterministic = process.start.platform.get("deterministic") is not False
    flags = _script_flags(recorded.options, plan, is_deterministic)
    layout = {"groups": process.start.groups or 1, "ranks": plan.ranks, "flags": flags}
    write_atomic(staged / "script.json", json.dumps(program.to_dict() | layout), PRIVATE)
    command = shlex.join([*words, *flags, *(["--", *program.args] if program.args else [])])
    is_elsewhere = recorded.directory not in ("", str(Path.cwd()))
    return f"cd {shlex.quote(recorded.directory)} && {command}" if is_elsewhere else command
