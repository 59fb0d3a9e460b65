"""What must hold after a soak test. Each check yields one line for each problem that it finds."""

import json
import math
import re
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from s3_hosts import STORE

from outlast.errors import EXIT_OK, EXIT_REFUSED, EXIT_STOPPED
from soak.pool import END_MARKER, RESULTS, Host, Injection, Pool
from soak.schedule import STEPS, position

MAX_LATE_STEPS = 1
"""A host that wakes after the end may complete the step in which it was frozen."""
_OUTAGES = ("cut bucket", "cut both")
_LAUNCH_RECORDS = ("events/launch.", "logs/launch.")
UPLOAD_INTERVAL_S = 20.0
"""How old a host's newest stored event may be."""


def find_problems(pool: Pool, reference: Path | None) -> list[str]:
    """Return all problems of a run, given the directory of an undisturbed one. It adds the downloads to its own."""
    problems = [*pool.problems, *check_exits(pool), *check_stale_hosts(pool), *check_one_end(pool), *check_logs(pool)]
    return [*problems, *check_downloads(pool, reference or pool.directory), *check_audit(pool)]


def check_exits(pool: Pool) -> Iterator[str]:
    """Check that only a stale host is rejected, and that no other one gives up."""
    trained_at = min((t for host in pool.hosts if (t := host.reached_at(STEPS))), default=math.inf)
    for host in (host for host in pool.hosts if host.exited_at and not host.is_killed):
        expected = {EXIT_OK} if host.exited_at > trained_at else set()
        expected = {"stale": {EXIT_REFUSED}, "stop": expected | {EXIT_STOPPED}}.get(host.fault, expected)
        if host.exit_code not in expected:
            last_line = host.process.output().strip().rpartition("\n")[2]
            wanted = " or ".join(map(str, sorted(expected))) or "it to train on"
            yield f"exit: {host.name} exited with {host.exit_code}, expected {wanted}; its last line: {last_line:.300}"


def check_stale_hosts(pool: Pool) -> Iterator[str]:
    """Check that a stale host trains nothing, and stores only its rejection. It may add an object and delete it."""
    writes = [(pool.sender(write), write) for write in pool.proxy.writes if write.is_accepted]
    for host in (host for host in pool.hosts if host.fault == "stale"):
        if host.points:
            yield f"stale: {host.name} has trained, up to {host.points[-1][1]!r}"
        changed, existing = {}, set[str]()
        for sender, write in writes:
            if sender is host:
                changed[write.key] = write.method != "DELETE" or write.key in existing
            else:
                (existing.discard if write.method == "DELETE" else existing.add)(write.key)
        if keys := [key for key in changed if changed[key] and not key.startswith(_LAUNCH_RECORDS)]:
            yield f"stale: {host.name} has changed {len(keys)} objects in the store: {', '.join(keys[:4])}"


def check_one_end(pool: Pool) -> Iterator[str]:
    """Check that the store has one end, that no host finishes without the store, and that none repeats the end."""
    writes = [write for write in pool.proxy.writes if write.is_accepted]
    if (ends := {write.key for write in writes if write.key.startswith(END_MARKER)}) != {f"{END_MARKER}{STEPS}"}:
        yield f"end: the store's end markers are {sorted(ends)}, expected one for step {STEPS}"
    ended_at, outages = pool.ended_at or math.inf, [i for i in pool.injections if i.fault.kind in _OUTAGES]
    for outage in (outage for outage in outages if position(outage.fault.at) <= STEPS):
        (host,) = outage.victims
        if outage.t < (host.reached_at("after the loop") or 0) < (outage.lifted_at or math.inf):
            yield f"end: {host.name} ran the code after the loop as the leader while it couldn't reach the store"
    unaware = [outage.victims[0] for outage in outages if (outage.lifted_at or math.inf) > ended_at]
    for host in pool.hosts:
        steps = [point for t, point in host.points if t > ended_at and isinstance(point, int)]
        if len(steps) > MAX_LATE_STEPS and host not in unaware:
            yield f"end: {host.name} trained steps {steps[0]} to {steps[-1]} again after the end"
        # An upload that began before the end can't be called back.
        if (host.reached_at("outputs upload") or math.inf) > ended_at:
            late = {write.key for write in writes if write.t > ended_at and pool.sender(write) is host}
            if keys := sorted(key for key in late if key.startswith("outputs/") and not key.startswith("outputs/_")):
                kind = "late launch" if host.started_at > ended_at else "end"
                yield f"{kind}: {host.name} replaced {', '.join(keys)} after the end"


def check_logs(pool: Pool) -> Iterator[str]:
    """Check that neither a launcher's output nor a log on a host's disk has a traceback or a crash."""
    for file in sorted([*pool.directory.glob("host*.out"), *pool.directory.glob("disk*/runs/*/logs/*")]):
        if match := re.search("Traceback|SIG(SEGV|ABRT|BUS)", file.read_text(errors="replace")):
            yield f"crash: {match[0]} in {file}"


def check_downloads(pool: Pool, reference: Path) -> Iterator[str]:
    """Check that the stored outputs and the last checkpoint's weights are those of the undisturbed run.

    A new leader may split the log, skip lines or repeat them, so it is compared line by line.
    """
    for name, flags in (("outputs", ""), ("weights", f"--step {STEPS}")):
        code, output = pool.command(name, f"outlast download {STORE} {name} {flags}")
        if code:
            yield f"{name}: `outlast download` exited with {code}: {output.strip()}"
    for name in ("weights/model.safetensors", *(f"outputs/{name}" for name in RESULTS), "outputs/log.txt"):
        if not (file := pool.directory / name).exists():
            yield f"result: the store has no {name}"
        elif file.name != "log.txt" and file.read_bytes() != (reference / name).read_bytes():
            yield f"result: {file} differs from {reference / name}"
    losses = (reference / "outputs/losses.txt").read_text().splitlines()
    expected = {f"{step} {loss}" for step, loss in enumerate(losses, 1)}
    for file in pool.directory.glob("outputs/*"):
        if file.name.startswith("log.txt"):
            if wrong := [line for line in file.read_text().splitlines() if line not in expected]:
                yield f"result: {file} has {len(wrong)} lines that an undisturbed run doesn't write: {wrong[0]!r}, …"
        elif not (reference / "outputs" / file.name).exists():
            yield f"result: an undisturbed run doesn't store {file}"


def check_audit(pool: Pool) -> Iterator[str]:
    """Check that the store's audit passes, and has an incident for each fault that interrupted a training host."""
    code, output = pool.command("audit", f"outlast audit {STORE} --json")
    try:
        report, _ = json.JSONDecoder().raw_decode(output[output.index("{\n") :])
    except ValueError:
        yield f"audit: it exited with {code}: {output.strip()[-300:]}"
        return
    if code or not report["finished"]:
        yield f"audit: it exited with {code}, and finished={report['finished']}: {'; '.join(report['broken'][:3])}"
    listed = Counter(i["group"] for i in report["incidents"] if i["kind"] not in ("join", "failed attempt", "bucket"))
    faults = [(each, host) for each in pool.injections for host in each.interrupted if _is_noticeable(pool, each, host)]
    for injection, host in sorted(faults, key=lambda pair: pair[0].fault.kind == "cut peers"):
        # If the lighthouse's host is cut off from its peers, it is they who are interrupted.
        group = next(iter(+listed), None) if injection.fault.kind == "cut peers" else host.group
        if listed[group] > 0:
            listed[group] -= 1
        else:
            yield f"audit: no incident for {host.name} (g{host.group}) and the fault at {injection.fault}"


def _is_noticeable(pool: Pool, injection: Injection, host: Host) -> bool:
    """Return whether a fault has ended a host's process, or some hosts have trained on while others were left out."""
    returns = [each.lifted_at or 0 for each in pool.injections if each is not injection and host in each.interrupted]
    if injection.fault.kind == "lose all" and any(0 < injection.t - t < UPLOAD_INTERVAL_S for t in returns):
        return False  # no host has stored an event since this one came back, so the earlier incident covers both
    if host.is_killed and host.fault == injection.fault.kind:
        return True
    if injection.fault.kind == "stop":
        return not host.reached_at(STEPS)
    if injection.fault.kind == "cut bucket":
        return False
    until = injection.lifted_at or math.inf
    step = max(p for t, p in host.points if t <= injection.t and isinstance(p, int))
    were_training = [x for x in pool.hosts if any(t <= injection.t and p in (step - 1, step) for t, p in x.points)]
    peers = [each for each in were_training if each is not host and (each.exited_at or math.inf) > until]
    return len(injection.steps) > 2 and (injection.fault.kind != "cut peers" or bool(peers))


def summarize(pool: Pool, problems: list[str]) -> str:
    """Return one line with a run's counts."""
    faults = Counter(injection.fault.kind for injection in pool.injections)
    last_exit_at = max((host.exited_at for host in pool.hosts if host.exited_at), default=pool.started_at)
    kinds = ", ".join(dict.fromkeys(problem.partition(":")[0] for problem in problems))
    return (
        f"{f'FAILED ({kinds})' if problems else 'passed'}; {faults.total()} faults: "
        f"{', '.join(f'{count} {kind}' for kind, count in sorted(faults.items()))}; {len(pool.hosts)} launches, "
        f"{pool.num_replacements} because no host was left; longest stall {pool.longest_stall_s:.0f} s; "
        f"last exit after {last_exit_at - pool.started_at:.0f} s"
    )
