"""Runs one entry in several ways. Each run is a fork of this process, which imports the libraries but never trains."""

import contextlib
import json
import os
import subprocess
from pathlib import Path

from forked import OUTLAST, Forked
from paths import PROGRAMS_DIR
from safetensors.torch import load

from catalog.expectations import is_required
from catalog.kinds import load_kind
from catalog.verdict import Outcome, Status, Verdict, difference, judge, judge_alone, warnings_in
from outlast.core.events import read_events

PROGRAM = str(PROGRAMS_DIR / "catalog_entry.py")
TIMEOUT_S = 300.0


def try_restart(entry: str, directory: Path) -> Verdict:
    """Train an entry without outlast, under outlast, and with a stop and a restart."""
    _preload(entry)
    plain = _run(directory / "plain", PROGRAM, entry, "plain")
    if plain.code:
        return _untested(entry, plain)
    undisturbed = _run(directory / "undisturbed", PROGRAM, entry, "undisturbed")
    stopped = _run(directory / "restarted", PROGRAM, entry, "stopped")
    resumed = _run(directory / "restarted", PROGRAM, entry, "stopped")
    return judge(entry, plain, undisturbed, stopped, resumed)


def try_alone(entry: str, directory: Path) -> Verdict:
    """Train an entry without outlast, and as an unchanged loop that is stopped, moved to an empty disk and killed."""
    _preload(entry)
    plain = _run(directory / "plain", PROGRAM, entry, "plain")
    if plain.code:
        return _untested(entry, plain)
    checkpoints = [
        f"--checkpoint.store={directory}/store",
        f"--checkpoint.interval={load_kind(entry.partition('/')[0]).fault_step}",
        "--checkpoint.async_mode=disabled",
    ]
    launch = [*OUTLAST, "launch", PROGRAM, "--find-loops=true", "--page=off", *checkpoints, "--", entry, "alone"]
    stopped = _run(directory / "stopped", *launch)
    resumed = _run(directory / "resumed", *launch)
    return judge_alone(entry, plain, stopped, resumed)


def try_heal(entry: str, directory: Path) -> Verdict:
    """Launch an entry on one group, and on two that split each step's only share, of which one is killed."""
    _preload(entry)
    launch = [*OUTLAST, "launch", PROGRAM, "--run-dir=run", "--data-parallel=1", "--page=off"]
    alone = _run(directory / "alone", *launch, "--", entry, "launched")
    two_groups = ["--groups=2", "--fault_tolerance.min_replica_size=2", "--checkpoint.interval_s=0"]
    healed = _run(directory / "healed", *launch, *two_groups, "--", entry, "killed")
    for outcome in (alone, healed):
        if outcome.code or "Traceback" in outcome.output:
            return Verdict(Status.FAILED, f"a group failed: {outcome.error}")
        if warnings := warnings_in(outcome.output):
            return Verdict(Status.FAILED, f"false {warnings[0]}")
    if found := difference(healed, alone):
        return Verdict(Status.FAILED, f"after a heal, {found}")
    if not _has_split_after_heal(directory / "healed/run"):
        return Verdict(Status.FAILED, "no group has healed and then computed a part of a share")
    return Verdict(Status.SURVIVES, "also heals")


def _untested(entry: str, plain: Outcome) -> Verdict:
    return Verdict(Status.FAILED if is_required(entry) else Status.NOT_TESTED, f"without outlast: {plain.error}")


def _has_split_after_heal(run_dir: Path) -> bool:
    events = list(read_events(run_dir))
    healed = {f"g{e['group']}:{e['life']}" for e in events if e["kind"] == "heal" and e["step"]}
    workers = [{name for name, units in e["by"].items() if units} for e in events if e["kind"] == "commit"]
    return any(len(names) == 2 and names & healed for names in workers)


def _preload(entry: str) -> None:
    kind, name = entry.split("/")
    preload = load_kind(kind).preload
    with contextlib.suppress(Exception):  # the plain run reports it
        preload(name)


def _run(directory: Path, *words: str) -> Outcome:
    """Run `python WORDS…` in a directory, and read what the program has written."""
    directory.mkdir(parents=True, exist_ok=True)
    out = directory / f"output-{len([*directory.glob('output-*')])}.txt"
    process = Forked(words, out, None, os.environ, directory, start_method="fork")
    try:
        code = process.wait(TIMEOUT_S)
    except subprocess.TimeoutExpired:
        process.kill()
        code = process.wait(TIMEOUT_S)
    output = out.read_text(errors="replace")
    if code:
        return Outcome(code, output)
    weights = load((directory / "weights.safetensors").read_bytes())
    return Outcome(code, output, weights, **json.loads((directory / "result.json").read_text()))
