"""The command line of `outlast rehearse`, and the sequence of its launches."""

import argparse
import json
import shutil
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from outlast.config import DEFAULT_TRAINER
from outlast.config.parser import asked_trainer, last_value, take_config_file, with_long_names
from outlast.errors import EXIT_FAILED, EXIT_OK, EXIT_REFUSED, ConfigError, UserError
from outlast.launch import torchrun_flags
from outlast.tools.rehearse.launcher import launch
from outlast.tools.rehearse.report import format_report, to_json
from outlast.tools.rehearse.request import STATE, RehearsalRequest
from outlast.tools.rehearse.verdict import judge, select
from outlast.tools.replay.command import add_sandbox_arguments, interrupt
from outlast.utils.cli_args import Parser
from outlast.utils.signals import handle_stop_signals, ignore_stop_signals
from outlast.utils.startup_notices import IDLE_GROUPS, SEE_STATE
from outlast.utils.user_program import split_program

MIN_STEPS = 6
"""Two steps before the kill, so that the optimizer has a state, two up to the stop, and two after the resume."""
_EXIT_CODES = {"identical": EXIT_OK, "different": EXIT_FAILED, "failed": EXIT_FAILED, "inconclusive": EXIT_REFUSED}
_MULTI_HOST = ("with-others", "lighthouse", "bucket", "nodes-per-group", "ray", "ray-resources")
_OVERRIDES = (
    *(f"--fault_tolerance.{each}" for each in ("lighthouse=", "bucket=", "interface=", "host=127.0.0.1")),
    *("--fault_tolerance.min_replica_size=1", "--checkpoint.store=", "--alerts.to=", "--page=off", "--chaos="),
    *("--checkpoint.enable", "--preemption-notice="),
)
_TRAINER_OVERRIDES = ("--job.callbacks=", "--metrics.backends=", "--metrics.enable_wandb=false")
_USAGE = "outlast rehearse [SCRIPT.py | -m MODULE] [OPTIONS] [LAUNCH OPTIONS] [-- ARGS]"
_DESCRIPTION = """Run a program's first steps twice on this host: undisturbed, and with a kill, a heal, a stop and a
resume. It takes the options of `outlast launch`, and runs in a sandbox that discards its files and denies uploads."""
_EPILOG = "Exit code: 0 if the weights are identical, 1 if they differ or a run fails, 2 if they can't be compared."


def rehearse_command(args: Sequence[str]) -> int:
    """Run `outlast rehearse`, and return the exit code."""
    program, options, program_args = split_program(torchrun_flags.translate(args))
    given, options = _parse(options)
    words = ["-m"] * bool(program.module_root) + [program.target] if program else []
    file, rest = take_config_file(with_long_names(options))
    if not (program or file) and (given.bucket or last_value(options, "run_dir")):
        raise ConfigError("a rehearsal doesn't read the settings of an existing run: name the script, or pass --config")
    if flags := [f"--{name}" for name in _MULTI_HOST if getattr(given, name.replace("-", "_")) is not None]:
        _log(f"ignoring {', '.join(flags)}: all groups run on this host, so the times include no network")
    needs_one = last_value(options, "data_parallel") in ("1", last_value(options, "ranks_per_group") or "1")
    if (groups := last_value(options, "groups")) == "1" or (needs_one and not groups):
        _log("using two groups, because a heal needs a peer")
        options.append("--groups=2")
    # Both runs need one seed, and nothing may reach the user's run, store, alerts or trackers.
    options = (
        ["--default-seed=1729", *options, *_OVERRIDES] if program else [*options, *_OVERRIDES, *_TRAINER_OVERRIDES]
    )
    is_built_in = not program and asked_trainer(file, rest) == DEFAULT_TRAINER  # it only downloads into caches
    handle_stop_signals(interrupt)
    with tempfile.TemporaryDirectory(prefix="outlast-rehearse-", ignore_cleanup_errors=True) as temporary:
        scratch = Path(temporary, "launch").resolve()
        writable = ["/"] if is_built_in else [str(scratch.parent), *given.allow_write]
        request = RehearsalRequest(str(scratch), writable, is_built_in or given.allow_network, given.steps)
        options += [f"--run-dir={request.run_dir}", f"--job.run_dir={request.run_dir}"]
        report = _rehearse(request, [*words, *options, *(["--", *program_args] if program_args else [])], given.verbose)
        ignore_stop_signals()
    print(json.dumps(report, indent=2) if given.json else format_report(report))
    return _EXIT_CODES[report["verdict"]]


def _rehearse(request: RehearsalRequest, args: list[str], verbose: bool) -> dict[str, Any]:
    """Launch the run without faults, then the one with faults and its resume, and return the report.

    Raises:
        UserError: The program doesn't start, or ends too early.
    """
    plain, disturbed, warnings = list[dict[str, Any]](), list[dict[str, Any]](), dict[str, None]()

    def run(request: RehearsalRequest, events: list[dict[str, Any]], label: str) -> str:
        _log(label)
        if not events:  # both runs have the same paths, which a program may hash or print
            shutil.rmtree(request.scratch, ignore_errors=True)
            Path(request.scratch).mkdir(exist_ok=True)
        failure = launch(request, args, events, verbose)
        for log in sorted(request.run_dir.glob("logs/g*.log")):
            lines = filter(_is_warning, log.read_text(errors="replace").splitlines())
            warnings.update(dict.fromkeys(line.removeprefix("warning: ").removesuffix(SEE_STATE) for line in lines))
        return failure.replace(str(request.mirror_dir), "").replace(str(request.run_dir), "RUN")

    failure = run(request, plain, f"training {request.last_step} steps without faults")
    if not select(plain, "start"):
        failure = failure.replace("outlast launch", "outlast rehearse")
        hints = "--verbose shows its output; --allow-network and --allow-write DIR let it download and cache"
        raise UserError(f"can't rehearse: {failure}" + f" ({hints})" * bool(select(plain, "died")))
    steps = max((event["step"] for event in select(plain, STATE)), default=0)
    if not failure and steps < MIN_STEPS:
        raise UserError(f"the program ends after step {steps}: a rehearsal needs at least {MIN_STEPS}, so train longer")
    request = replace(request, last_step=steps)
    faults = replace(request, kill_after=steps // 3, stop_after=2 * steps // 3)
    failure = failure or run(faults, disturbed, "training again, with a kill, a heal and a stop")
    failure = failure or run(request, disturbed, "resuming")
    return to_json(judge(plain, disturbed, failure), plain, disturbed, warnings)


def _is_warning(line: str) -> bool:
    """Return whether a line of a group's output is a warning that the report's other rows don't cover."""
    return line.startswith(("warning: ", "not saving ", "not restoring ")) and not line.startswith(IDLE_GROUPS)


def _log(text: str) -> None:
    print(f"outlast rehearse: {text}", file=sys.stderr, flush=True)


def _parse(args: Sequence[str]) -> tuple[argparse.Namespace, list[str]]:
    """Return the rehearsal's own and the multi-host options, and the arguments that remain for the launcher."""
    p = Parser("outlast rehearse", _USAGE, _DESCRIPTION, _EPILOG, allow_abbrev=False)
    p.add_argument("--steps", type=int, default=12, metavar="N", help="number of steps in each run (default: 12)")
    p.add_argument("--json", action="store_true", help="print the report as JSON")
    p.add_argument("--verbose", action="store_true", help="show the program's own output, on stderr")
    add_sandbox_arguments(p)
    for name in _MULTI_HOST:
        p.add_argument(
            *dict.fromkeys([f"--{name}", f"--{name.replace('-', '_')}"]), nargs="?", const="", help=argparse.SUPPRESS
        )
    given, rest = p.parse_known_args(args)
    if given.steps < MIN_STEPS:
        raise ConfigError(
            f"--steps {given.steps}: expected at least {MIN_STEPS}; put the script's own flags after `--`"
        )
    return given, rest
