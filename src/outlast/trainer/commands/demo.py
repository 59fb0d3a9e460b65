"""The command `outlast demo`: trains on three groups, kills two, and compares with a run without faults.

The two runs train at the same time. The checks read both runs' events, and the exit code is 0 only if all pass.
"""

import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any

from rich.console import Console

from outlast.audit import Audit, audit, compare, incident_table
from outlast.config.sources.parser import new_run_dir
from outlast.core.events import read_events
from outlast.errors import EXIT_FAILED, EXIT_OK, ConfigError
from outlast.utils.host.cpu_cores import usable_cores
from outlast.utils.libraries import require_library
from outlast.utils.messages.cli_args import Parser

CONFIG = Path(__file__).with_name("demo.toml")
GROUPS = 3
CHAOS = "kill g1 at step 40; kill g0 at step 90"
VICTIMS = (1, 0)
LOSS_GOAL = 2.7
"""The required mean loss of the last ten steps, in nats per byte. It is about 2.4, but each Python has other text."""
MIN_STEPS_AFTER_RESTART = 10
"""The number of steps to which each killed group must contribute after its restart."""
MIN_MICROBATCH_MS = 100
"""Keeps a fast machine from finishing the run before a killed group has restarted."""
PROMPT = "def "


@dataclass(frozen=True)
class Check:
    """One statement that `outlast demo` verifies about its runs, whether it holds, and the observed value."""

    claim: str
    holds: bool
    found: str


def demo_command(args: Sequence[str]) -> int:
    """Run `outlast demo [--run-dir DIR]` and return the exit code."""
    description = "Train on three groups, kill two, and verify that the result is bitwise identical to a plain run."
    p = Parser(prog="outlast demo", description=description)
    p.add_argument("--run-dir", help="directory for the two runs (default: runs/demo-TIME)")
    demo_dir = Path(p.parse_args(args).run_dir or new_run_dir(CONFIG))
    if demo_dir.exists() and (not demo_dir.is_dir() or any(demo_dir.iterdir())):
        raise ConfigError(f"--run-dir {demo_dir} isn't an empty directory; choose a new directory")
    require_library("grain", "the built-in trainer")
    console = Console(highlight=False, soft_wrap=True)
    started = time.monotonic()
    threads = max(1, usable_cores() // (GROUPS + 1))
    common = ["--config", str(CONFIG), f"--training.threads={threads}"]

    console.print(f"[bold]1. Three replica groups; two are killed without warning[/bold]  ({CHAOS})")
    launch_args = ["launch", *common, "--groups", str(GROUPS), "--run-dir", str(demo_dir / "groups"), "--chaos", CHAOS]
    launch_args.append(f"--training.min_unit_ms={MIN_MICROBATCH_MS}")
    with (
        tempfile.TemporaryFile("w+", errors="replace") as plain_output,
        _running(["train", *common, "--job.run_dir", str(demo_dir / "plain")], plain_output) as plain_run,
    ):
        with _running(launch_args) as launch:
            launched = launch.wait()
        console.print("\n[bold]2. Meanwhile, the same config in a single process, without faults[/bold]")
        plain = plain_run.wait()
        plain_output.seek(0)
        console.print(plain_output.read(), end="", markup=False)
    console.print("\n[bold]3. Audit of both runs' events[/bold]")
    events = read_events(demo_dir / "groups")
    groups = audit(events)
    baseline = audit(read_events(demo_dir / "plain"))
    checks = [
        Check("the job on three groups finished", launched == 0 and groups.finished, f"exit code {launched}"),
        Check("the plain run finished", plain == 0 and baseline.finished, f"exit code {plain}"),
        *_checks(groups, baseline, events),
    ]
    _print_results(console, groups, checks)
    passed = all(c.holds for c in checks)
    seconds = time.monotonic() - started
    if passed:
        console.print(f"\n[bold green]Bitwise identical.[/bold green] {len(checks)} checks passed in {seconds:.0f} s.")
    else:
        console.print(f"\n[bold red]Check failed[/bold red]: {next(c.claim for c in checks if not c.holds)}")
    console.print(f"For details: outlast audit {demo_dir}/groups {demo_dir}/plain")
    if passed:
        console.print(f"To see what so little training produces: outlast sample {demo_dir}/groups --prompt {PROMPT!r}")
    return EXIT_OK if passed else EXIT_FAILED


@contextmanager
def _running(args: list[str], output: IO[str] | None = None) -> Iterator[subprocess.Popen[bytes]]:
    """Context manager for an outlast command in a subprocess, which it terminates on an exception such as Ctrl-C."""
    child = subprocess.Popen([sys.executable, "-m", "outlast.cli", *args], stdout=output, stderr=output)
    try:
        yield child
    finally:
        child.terminate()
        child.wait()


def _checks(groups: Audit, baseline: Audit, events: list[dict[str, Any]]) -> list[Check]:
    comparison = compare(groups, baseline)
    parameters = max((e["parameters"] for e in events if e["kind"] == "start"), default=0)
    last = [s.loss for s in groups.history[-10:]]
    loss = sum(last) / len(last) if last else float("nan")
    killed = [i.group for i in groups.incidents if i.kind == "kill" and i.group is not None]
    broken = [*groups.broken, *baseline.broken]
    return [
        Check(
            f"{groups.committed_steps} steps used each microbatch and sample exactly once, with equal digests",
            not broken,
            broken[0] if broken else f"{groups.redone_units} microbatches redone",
        ),
        Check(
            "both runs have the same samples, losses and state digests (hashes)",
            comparison.same,
            "bitwise identical" if comparison.same else str(comparison.difference),
        ),
        Check(
            "both runs have the same final digest",
            groups.final_digest == baseline.final_digest,
            f"{(groups.final_digest or '')[:16]}…",
        ),
        Check("two groups were killed", sorted(killed) == sorted(VICTIMS), f"groups {killed}"),
        *(
            Check(
                f"g{g} rejoined and contributed",
                (n := _steps_after_restart(events, g)) >= MIN_STEPS_AFTER_RESTART,
                f"in {n} steps",
            )
            for g in VICTIMS
        ),
        Check("at least 0.9M parameters and 150 steps", parameters >= 9e5 and groups.steps >= 150, f"{parameters:,}"),
        Check(f"loss at most {LOSS_GOAL} nats per byte", loss <= LOSS_GOAL, f"{loss:.3f}, mean of the last 10 steps"),
    ]


def _steps_after_restart(events: list[dict[str, Any]], group: int) -> int:
    """Count the steps to which a group contributed microbatches after its first restart."""
    incarnations = [e["life"] for e in events if e["kind"] == "start" and e["group"] == group]
    names = {f"g{group}:{incarnation}" for incarnation in incarnations[1:]}
    return sum(
        e["kind"] == "commit" and any(e["by"].get(name) for name in names & {f"g{e['group']}:{e['life']}"})
        for e in events
    )


def _print_results(console: Console, groups: Audit, checks: list[Check]) -> None:
    for c in checks:
        console.print(f"  [{'green' if c.holds else 'red'}]{'yes' if c.holds else 'NO '}[/]  {c.claim}: {c.found}")
    if groups.incidents:
        console.print()
        console.print(incident_table(groups))
