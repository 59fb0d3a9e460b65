"""The command line of `outlast replay`, and writing the checkpoint of a replayed step."""

import argparse
import json
import re
import shutil
import signal
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from types import FrameType
from typing import NoReturn

from outlast.core.run_dir import checkpoint_files
from outlast.core.run_dir.checkpoint_files import CONFIG
from outlast.core.run_dir.new_run import check_new_run_dir
from outlast.errors import EXIT_CORRUPTION, EXIT_OK, ConfigError, StorageError, UserError
from outlast.tools.replay import report
from outlast.tools.replay.outcome import Outcome
from outlast.tools.replay.segment_setup import ReplayOptions
from outlast.tools.replay.session import Replay
from outlast.utils.files.atomic_fs import move, staging_dir
from outlast.utils.messages.cli_args import Parser
from outlast.utils.processes.signals import handle_stop_signals
from outlast.utils.user_program import split_program

MAX_RANKS = 1000
_DESCRIPTION = """\
Recompute steps of a synchronous run and compare them with its record. The run is not changed.

  outlast replay RUN --step 41337             explain a step: microbatches, layers, samples
  outlast replay RUN --verify --steps 1:500   find the first wrong step, and who computed it
"""
_EPILOG = """\
If files have moved, add settings such as --data.path=DIR, or name the script: train.py -- ARGS.
Exit code: 0 if the steps match the record, 5 if the record is wrong, 2 if they can't be compared.
See `outlast docs watching`.
"""


def replay_command(args: Sequence[str]) -> int:
    """Run `outlast replay`, and return the exit code."""
    program, args, program_args = split_program(args, is_first=False)
    overrides, args = _take_settings(args)
    given = _parse(args)
    ranks = given.ranks_per_group or 0
    tokenizer = _absolute(given.tokenizer)
    options = ReplayOptions(
        program, program_args, overrides, ranks, tokenizer, given.verbose, given.allow_write, given.allow_network
    )
    handle_stop_signals(interrupt)
    if given.save:
        check_new_run_dir(given.save, Path(given.run))
    replay = Replay(given.run, *(_parse_steps(given.steps) if given.verify else (given.step, given.step)), options)
    outcome = _run(replay, not given.verify, given.save, sys.stderr.write if given.json else sys.stdout.write)
    if given.json:
        print(json.dumps(report.to_json(replay.run_dir, outcome), indent=2, allow_nan=False))
    else:
        _print_report(replay, outcome, given.samples, given.save)
    if outcome.verdict == "inconclusive":
        raise UserError(report.describe_inconclusive(outcome))
    return EXIT_OK if outcome.verdict == "match" else EXIT_CORRUPTION


def save_checkpoint(run_dir: Path, step: int, destination: Path, options: ReplayOptions) -> None:
    """Recompute the state after a step, and write it as a checkpoint of the run directory `destination`.

    Raises:
        UserError: The replay fails, or doesn't match the record.
    """
    replay = Replay(run_dir, step, step, options)
    outcome = _run(replay, False, destination, sys.stdout.write)
    if outcome.verdict == "inconclusive":
        raise UserError(report.describe_inconclusive(outcome))
    if outcome.difference:
        raise UserError(
            f"step {outcome.difference.step} of {run_dir} doesn't match its replay, so it was computed wrongly: use an "
            "earlier step; `outlast replay RUN --verify` names the hosts"
        )


def _run(replay: Replay, inspects: bool, destination: Path | None, write: Callable[[str], object]) -> Outcome:
    """Announce and run a replay. If it matches the record, write its checkpoint into `destination`."""
    write(report.describe_plan(replay.begin, replay.end, replay.step_seconds()) + "\n")
    sys.stdout.flush()
    if not destination:
        return replay.run(inspects)
    try:
        with staging_dir(destination.resolve()) as staged:
            outcome = replay.run(inspects, staged)
            if outcome.verdict == "match":
                if (config := checkpoint_files.checkpoint_path(staged, replay.end) / CONFIG).stat().st_size:
                    shutil.copyfile(config, staged / CONFIG)
                move(staged, destination.resolve())
    except OSError as e:
        raise StorageError(f"{destination} can't be written: {e.strerror}; choose another directory") from None
    return outcome


def _print_report(replay: Replay, outcome: Outcome, num_samples: int | None, saved: Path | None) -> None:
    if outcome.verdict != "inconclusive":
        print(*report.verdict_lines(replay.run_dir, outcome), sep="\n")
    if outcome.step:
        print("", *report.step_lines(outcome.step, num_samples), sep="\n")
    if saved:
        path = checkpoint_files.checkpoint_path(saved, replay.end)
        print(f"\nwrote {path}" if outcome.verdict == "match" else "\nno checkpoint was written")


def interrupt(number: int, frame: FrameType | None) -> NoReturn:
    """Unwind on any stop signal, which kills the ranks and removes the scratch directory."""
    signal.signal(number, signal.SIG_IGN)
    raise KeyboardInterrupt


# Arguments -----------------------------------------------------------------------------------------


def _parse(args: Sequence[str]) -> argparse.Namespace:
    p = Parser(
        prog="outlast replay",
        description=_DESCRIPTION,
        epilog=_EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    p.add_argument("run", metavar="RUN", help="run directory")
    mode = p.add_mutually_exclusive_group(required=True)
    mode.add_argument("--step", type=int, metavar="N", help="recompute up to step N, and explain that step")
    mode.add_argument(
        "--verify", action="store_true", help="recompute a range of steps, and report the first wrong one"
    )
    p.add_argument("--steps", metavar="A:B", help="with --verify: the steps, including both (default: all)")
    p.add_argument(
        "--save", type=Path, metavar="DIR", help="with --step: write its checkpoint into a new run directory"
    )
    p.add_argument("--samples", type=int, metavar="N", help="number of samples to show, worst first")
    p.add_argument("--tokenizer", default="", metavar="PATH", help="tokenizer for the samples (default: the run's)")
    p.add_argument("--ranks-per-group", type=int, metavar="N", help="number of ranks (default: the run's)")
    p.add_argument("--json", action="store_true", help="print the report as JSON, with all samples and layers")
    p.add_argument("--verbose", action="store_true", help="show the program's own output, on stderr")
    add_sandbox_arguments(p)
    given = p.parse_args(args)
    if given.steps is not None and not given.verify:
        p.error("--steps needs --verify; to explain one step, use --step alone")
    if given.save and given.verify:
        p.error("--save needs --step, which names the checkpoint's step")
    for name, low, high in (
        ("step", 1, sys.maxsize - 1),
        ("samples", 0, sys.maxsize),
        ("ranks_per_group", 1, MAX_RANKS),
    ):
        if (value := getattr(given, name)) is not None and not low <= value <= high:
            expected = f"at least {low}" if value < low else f"at most {high}"
            raise ConfigError(f"--{name.replace('_', '-')} {value}: expected {expected}")
    return given


def add_sandbox_arguments(parser: Parser) -> None:
    """Add the flags that let a replayed program out of its sandbox."""
    text = "let the program change the files below DIR; may be repeated"
    parser.add_argument("--allow-write", type=_directory, action="append", default=[], metavar="DIR", help=text)
    parser.add_argument("--allow-network", action="store_true", help="let the program download, and upload")


def _directory(text: str) -> str:
    if not text or not (path := Path(text).expanduser()).is_dir():
        raise ConfigError(f"--allow-write {text}: expected an existing directory")
    return str(path.resolve())


def _take_settings(args: Sequence[str]) -> tuple[tuple[str, ...], list[str]]:
    """Return the settings on a command line as `--section.key=value`, and the remaining arguments."""
    settings = list[str]()
    rest = list[str]()
    pending = list(args)
    while pending:
        flag, equals, value = (arg := pending.pop(0)).partition("=")
        if not re.fullmatch(r"--\w+\.[\w-]+", flag):
            rest.append(arg)
            continue
        if not equals:
            value = pending.pop(0) if pending and not pending[0].startswith("--") else "true"
        is_path = flag.endswith(("path", "weights", "tokenizer"))
        settings.append(f"--{flag[2:].replace('-', '_')}={_absolute(value) if is_path else value}")
    return tuple(settings), rest


def _absolute(value: str) -> str:
    """Make a value absolute if it is a path, because the program runs in its own working directory."""
    return str(Path(value).absolute()) if value and Path(value).exists() else value


def _parse_steps(text: str | None) -> tuple[int, int | None]:
    """Return the first and last step of `A:B`, `A:`, `:B` or `A`. None stands for the run's last."""
    span = ":" if text is None else f"{text}:{text}" if text.isdecimal() else text
    match = re.fullmatch(r"([0-9]{0,10}):([0-9]{0,10})", span)
    first, last = (match[1] or "1", match[2]) if match else ("0", "")
    if not 1 <= int(first) <= int(last or first):
        raise ConfigError(f"--steps {text!r:.60}: expected FIRST:LAST in ascending order from 1, such as 100:200")
    return int(first), int(last) if last else None
