"""The command line of `outlast rehearse`, and the sequence of its launches."""

import argparse
import json
import shutil
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from outlast.config import DEFAULT_TRAINER
from outlast.config.sources.parser import Sources
from outlast.core.events import read_events
from outlast.errors import EXIT_FAILED, EXIT_OK, EXIT_REFUSED, ConfigError, UserError
from outlast.launch.command_line import torchrun_flags
from outlast.tools.rehearse.launcher import launch
from outlast.tools.rehearse.original import compare_steps, read_records
from outlast.tools.rehearse.own_loop_runs import rehearse_own_loops
from outlast.tools.rehearse.report import epoch_ends, format_report, to_json
from outlast.tools.rehearse.request import MARK, MIN_STEPS, STATE, RehearsalRequest
from outlast.tools.rehearse.verdict import Verdict, judge, select
from outlast.tools.replay.command import add_sandbox_arguments, interrupt
from outlast.utils.messages.cli_args import Parser
from outlast.utils.processes.signals import handle_stop_signals, ignore_stop_signals
from outlast.utils.user_program import Program, split_program

_EXIT_CODES = {
    "identical": EXIT_OK,
    "consistent": EXIT_OK,
    "different": EXIT_FAILED,
    "failed": EXIT_FAILED,
    "inconclusive": EXIT_REFUSED,
}
_MULTI_HOST = ("with-others", "lighthouse", "bucket", "nodes-per-group", "ray", "ray-resources")
_SIZES = ("data_parallel", "ranks_per_group")
_ORIGINAL = {"different": "The port doesn't train like", "inconclusive": "The port can't be compared with"}
_OVERRIDES = (
    *(f"--fault_tolerance.{each}" for each in ("lighthouse=", "bucket=", "interface=", "host=127.0.0.1")),
    *("--fault_tolerance.port_range=", "--fault_tolerance.public_address="),
    *("--fault_tolerance.min_replica_size=1", "--checkpoint.store=", "--alerts.to=", "--page=off", "--chaos="),
    *("--checkpoint.enable", "--preemption-notice="),
)
_TRAINER_OVERRIDES = ("--job.callbacks=", "--metrics.backends=", "--metrics.enable_wandb=false")
_USAGE = "outlast rehearse [SCRIPT.py | -m MODULE] [OPTIONS] [LAUNCH OPTIONS] [-- ARGS]"
_DESCRIPTION = """Run a program's first steps twice on this host: undisturbed, and with a kill, a heal, a stop and a
resume. A script with its own loop is compared with the plain script, including its files. It takes the options of
`outlast launch`, and runs in a sandbox that discards its files and denies uploads."""
_EPILOG = """Exit code: 0 if the weights are identical, or in semi-synchronous training consistent; 1 if they differ
or a run fails; 2 if they can't be compared."""


def rehearse_command(args: Sequence[str]) -> int:
    """Run `outlast rehearse`, and return the exit code."""
    args = _attach_original(torchrun_flags.translate(args))
    program, options, program_args = split_program(args)
    given, options = _parse(options)
    if given.original is not None and not (program and Program(given.original).find_script()):
        raise ConfigError("--original needs the port too, as in `outlast rehearse train.py --original train_old.py`")
    sources = Sources.from_args(options)
    if not (program or sources.file) and (given.bucket or sources.preview({"run_dir": str}).get("run_dir")):
        raise ConfigError("a rehearsal doesn't read the settings of an existing run: name the script, or pass --config")
    if flags := [f"--{name}" for name in _MULTI_HOST if getattr(given, name.replace("-", "_")) is not None]:
        _log(f"ignoring {', '.join(flags)}: all groups run on this host, so the times include no network")
    is_pool = any(getattr(given, name) is not None for name in ("with_others", "lighthouse", "bucket", "ray"))
    is_pool = is_pool and given.nodes_per_group is None  # the hosts of one group are no pool
    if program and is_pool and not sources.preview({"groups": int, "data_parallel": int}).explicit_values:
        options = ["--groups=1", *options]  # so that a trainer is run as in that pool
    is_built_in = not program and sources.trainer() == DEFAULT_TRAINER
    handle_stop_signals(interrupt)
    with tempfile.TemporaryDirectory(prefix="outlast-rehearse-", ignore_cleanup_errors=True) as temporary:
        request = _make_request(given, Path(temporary, "launch").resolve(), is_built_in)
        scripts = _Scripts(
            original=given.original or "",
            port=_program_words(program),
            options=_isolate(options, request, is_script=program is not None),
            arguments=["--", *program_args] if program_args else [],
            verbose=given.verbose,
        )
        report = _make_report(request, scripts, given.json)
        ignore_stop_signals()
    _print(report, given.json)
    return _EXIT_CODES[report["verdict"]]


def _attach_original(args: list[str]) -> list[str]:
    """Rewrite `--original OLD.py` as `--original=OLD.py`, so that the value isn't taken for the program."""
    end = args.index("--") if "--" in args else -1
    if "--original" not in args[:end]:
        return args
    at = args.index("--original")
    return [*args[:at], "=".join(args[at : at + 2]), *args[at + 2 :]]


def _program_words(program: Program | None) -> list[str]:
    """Return the arguments of `outlast launch` that name a script or a module. A trainer class needs none."""
    if not program:
        return []
    return ["-m", program.target] if program.module_root else [program.target]


def _make_request(given: argparse.Namespace, scratch: Path, is_built_in: bool) -> RehearsalRequest:
    """Return the request for the first run. The built-in trainer isn't confined: it only downloads into caches."""
    return RehearsalRequest(
        scratch=str(scratch),
        writable=["/"] if is_built_in else [str(scratch.parent), *given.allow_write],
        allows_network=is_built_in or given.allow_network,
        last_step=given.steps,
        epoch_batches=0 if given.whole_epochs else None,
    )


def _isolate(options: list[str], request: RehearsalRequest, is_script: bool) -> list[str]:
    """Return launch options that give all runs one seed, and spare the user's run, store, alerts and trackers."""
    run_dir = [f"--run-dir={request.run_dir}", f"--job.run_dir={request.run_dir}"]
    if is_script:
        return ["--default-seed=1729", *options, *_OVERRIDES, *run_dir]
    return [*options, *_OVERRIDES, *_TRAINER_OVERRIDES, *run_dir]


def _make_report(request: RehearsalRequest, scripts: "_Scripts", as_json: bool) -> dict[str, Any]:
    """Rehearse, compare with the original script if there is one, and return the report.

    On `KeyboardInterrupt`, print what is known so far, and raise it again.
    """
    plain: list[dict[str, Any]] = []
    report: dict[str, Any] = {}
    args = [*scripts.port, *scripts.options, *scripts.arguments]
    try:
        report, samples = _rehearse(request, args, plain, scripts.verbose)
        if scripts.original and not report["original"]:
            recording = replace(request, last_step=MIN_STEPS, epoch_batches=0, recorded_samples=2 * samples)
            verdict = _compare(recording, scripts)
            report["original"] = asdict(verdict)
            if _EXIT_CODES[report["verdict"]] == EXIT_OK and verdict.verdict != "identical":
                report |= report["original"] | {"reason": f"{_ORIGINAL[verdict.verdict]} {scripts.original}"}
    except KeyboardInterrupt:
        interrupted = Verdict("inconclusive", 0, reason="The rehearsal was interrupted")
        if report:
            _print(report | {"original": asdict(interrupted)}, as_json)
        elif select(plain, STATE) and not select(plain, MARK):
            _print(to_json(interrupted, plain, [], read_events(request.scratch)), as_json)
        raise
    return report


def _print(report: dict[str, Any], as_json: bool) -> None:
    print(json.dumps(report, indent=2) if as_json else format_report(report), flush=True)


def _run(request: RehearsalRequest, args: list[str], events: list[dict[str, Any]], label: str, verbose: bool) -> str:
    """Start a run, or resume the one whose events are given. Return why it failed, or an empty string."""
    _log(label)
    if not events:  # all runs have the same paths, which a program may hash or print
        shutil.rmtree(request.scratch, ignore_errors=True)
        Path(request.scratch).mkdir(exist_ok=True)
    failure = launch(request, args, events, verbose)
    return failure.replace(str(request.mirror_dir), "").replace(str(request.run_dir), "RUN")


def _rehearse(
    request: RehearsalRequest, args: list[str], plain: list[dict[str, Any]], verbose: bool
) -> tuple[dict[str, Any], int]:
    """Launch the run without faults, then the one with faults and its resume. Return the report and a step's samples.

    `plain` receives the events of the first run as they appear.

    Raises:
        UserError: The program doesn't start, or ends too early.
    """
    plain.clear()
    disturbed = list[dict[str, Any]]()
    failure = _run(request, args, plain, f"training {request.last_step} steps without faults", verbose)
    if not select(plain, "start"):
        failure = failure.replace("outlast launch", "outlast rehearse")
        hints = "--verbose shows its output; --allow-network and --allow-write DIR let it download and cache"
        suffix = f" ({hints})" if select(plain, "died") else ""
        raise UserError(f"can't rehearse: {failure}{suffix}")
    if select(plain, MARK):
        return rehearse_own_loops(request, args, plain, partial(_run, verbose=verbose)), 0
    last = max(select(plain, STATE), key=lambda event: event["step"], default={})
    steps = last.get("step", 0)
    observed = read_events(request.scratch)
    if last.get("epoch_batches") and (failure or steps < MIN_STEPS):
        _log(f"with shortened epochs, {failure or f'the program ends after step {steps}'}")
        return _rehearse(replace(request, epoch_batches=0), args, plain, verbose)
    if not failure and steps < MIN_STEPS:
        raise UserError(f"the program ends after step {steps}: a rehearsal needs at least {MIN_STEPS}, so train longer")
    request = replace(request, last_step=steps, epoch_batches=last.get("epoch_batches") or 0)
    ends = [step for step in epoch_ends(plain) if steps // 3 + 2 <= step <= steps - 2]
    stop_after = min(ends, key=lambda step: abs(step - 2 * steps / 3), default=2 * steps // 3)
    faults = replace(request, kill_after=steps // 3, stop_after=stop_after)
    failure = failure or _run(faults, args, disturbed, "training again, with a kill and a stop", verbose)
    failure = failure or _run(request, args, disturbed, "resuming", verbose)
    observed += read_events(request.scratch)
    return to_json(judge(plain, disturbed, failure), plain, disturbed, observed), last.get("samples", 0)


@dataclass(frozen=True)
class _Scripts:
    """The original script or "", the words that name the port, and what both are launched with."""

    original: str
    port: list[str]
    options: list[str]
    arguments: list[str]
    verbose: bool

    def record(self, request: RehearsalRequest, name: str, *sizes: str) -> tuple[list[Any], str]:
        """Return the first optimizer steps of the "original" or the "port", and why it has failed, or ""."""
        script = [self.original, "--no-survive"] if name == "original" else self.port
        args = [*script, *self.options, *sizes, "--groups=1", *self.arguments]
        failure = _run(request, args, [], f"recording the {name}'s first optimizer steps", self.verbose)
        return read_records(request), failure


def _compare(request: RehearsalRequest, scripts: _Scripts) -> Verdict:
    """Compare the original's first optimizer steps with the port's: under DDP if possible, or else in one process."""
    given = Sources.from_args(scripts.options).preview(dict.fromkeys(_SIZES, int))
    num_ranks = given.get("data_parallel") or given.get("ranks_per_group", 1)
    caveats = list[str]()
    original = []
    failure = ""
    sizes = list[str]()
    if num_ranks > 1:
        on_ranks = replace(
            request, recorded_ranks=num_ranks, recorded_samples=(request.recorded_samples or 0) * num_ranks
        )
        original, failure = scripts.record(on_ranks, "original", f"--ranks-per-group={num_ranks}")
        if original and original[0]["ddp_ranks"] == num_ranks:
            request = on_ranks
        else:
            why = "it doesn't use DistributedDataParallel there" if original else failure
            caveats.append(f"--data-parallel {num_ranks} wasn't compared with the original on {num_ranks} ranks: {why}")
    if request.recorded_ranks == 1:
        sizes = [f"--{name}=1" for name in _SIZES if given.get(name)]
        original, failure = scripts.record(request, "original", *sizes)
    port, port_failure = scripts.record(request, "port", *sizes)
    verdict = compare_steps(original, port, port_failure or failure)
    if not request.recorded_samples:
        caveats.append("Only a DataLoader's epochs can be shortened")
    return replace(verdict, reason=". ".join([verdict.reason, *caveats]))


def _log(text: str) -> None:
    print(f"outlast rehearse: {text}", file=sys.stderr, flush=True)


def _parse(args: Sequence[str]) -> tuple[argparse.Namespace, list[str]]:
    """Return the rehearsal's own and the multi-host options, and the arguments that remain for the launcher."""
    p = Parser("outlast rehearse", _USAGE, _DESCRIPTION, _EPILOG, allow_abbrev=False)
    p.add_argument("--steps", type=int, default=12, metavar="N", help="number of steps in each run (default: 12)")
    p.add_argument("--whole-epochs", action="store_true", help="don't shorten epochs to reach their ends")
    p.add_argument("--original", metavar="OLD.py", help="also compare with the script without outlast, given ARGS too")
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
