"""The launches that compare a script that has its own loops with the plain script.

1. The script runs without checkpoints, and then once more slowly, which shows what in its files depends on the time.
2. It is launched with a store, is killed and restarts, and is stopped.
3. It resumes on an empty disk, is killed once more, and comes to the end of the first run.
"""

import json
import tempfile
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from outlast.core.events import read_events
from outlast.errors import UserError
from outlast.programs.records.loop_files import read_loop_plan
from outlast.tools.rehearse.file_comparison import Files, compare_files
from outlast.tools.rehearse.file_rows import read_rows
from outlast.tools.rehearse.report import own_loops_json
from outlast.tools.rehearse.request import MARK, MIN_STEPS, RehearsalRequest
from outlast.tools.rehearse.verdict import Events, judge_own_loops, select
from outlast.utils.files.download_caches import download_caches

NUM_EPOCHS = 4
"""The number of shortened epochs among the steps, so that each fault has its own."""

Launcher = Callable[[RehearsalRequest, list[str], list[dict[str, Any]], str], str]
"""Given a request, arguments, a list for the events and a label, launches on an empty disk, and returns any failure."""


@dataclass(frozen=True)
class _Run:
    """What a launch has left: its events, its processes' messages, its files, and why it has failed or ""."""

    events: Events
    observed: Events
    files: Files
    failure: str


def rehearse_own_loops(request: RehearsalRequest, args: list[str], first: Events, launch: Launcher) -> dict[str, Any]:
    """Return the report for a script whose loops were found by a launch with the events `first`.

    Raises:
        UserError: The script ends too early.
    """

    def run(request: RehearsalRequest, flags: list[str], label: str) -> _Run:
        end = args.index("--") if "--" in args else len(args)
        events = list[dict[str, Any]]()
        failure = launch(request, [*args[:end], "--groups=1", *flags, *args[end:]], events, label)
        return _Run(events, read_events(request.scratch), dict(_read_files(request)), failure)

    plan = read_loop_plan(request.run_dir)
    ranks = [f"--ranks-per-group={select(first, 'start')[0]['ranks']}"]
    plain_flags = ["--own-resume", *(() if plan and plan.hides_rank else ranks)]
    batches_per_step = len(select(first, MARK, rank=0, step=1))
    epoch_batches = batches_per_step * (request.last_step // NUM_EPOCHS) if request.epoch_batches is None else 0
    spawned_ranks = plan.spawned_ranks if plan else 0
    request = replace(request, has_own_loops=True, epoch_batches=epoch_batches, spawned_ranks=spawned_ranks)
    plain = run(request, plain_flags, f"training {request.last_step} steps without outlast")
    if request.epoch_batches and (plain.failure or _last_step(plain.events) < MIN_STEPS):
        request = replace(request, epoch_batches=0)
        plain = run(request, plain_flags, "the script needs whole epochs, so training again")
    steps = min(_last_step(plain.events), request.last_step)
    if plain.failure:
        raise UserError(f"can't rehearse: even without outlast, {plain.failure}")
    if steps < MIN_STEPS:
        raise UserError(f"the program ends after step {steps}: a rehearsal needs at least {MIN_STEPS}, so train longer")
    slow = run(replace(request, is_slow=True), plain_flags, "training again, more slowly")

    _write_marks(request, plain.events)
    # With --groups alone, a trainer would get its integration.
    flags = [*ranks, "--find-loops=true", f"--checkpoint.store={request.store}"]
    request = replace(request, last_step=steps)
    faults = replace(request, kill_after=steps // NUM_EPOCHS + 1, stop_after=7 * steps // 12 + 1)
    runs = [run(faults, flags, "training with outlast, a kill and a stop")]
    if not runs[0].failure:
        faults = replace(request, kill_after=5 * steps // 6)
        runs.append(run(faults, flags, "resuming on an empty disk, with another kill"))

    disturbed = [event for each in runs for event in each.events]
    files = compare_files(plain.files, slow.files, runs[-1].files)
    verdict = judge_own_loops(plain.events, slow.events, disturbed, slow.failure or runs[-1].failure, files)
    observed = [event for each in runs for event in each.observed]
    return own_loops_json(verdict, request, plain.events, observed, files)


def _last_step(events: Events) -> int:
    return max((event["step"] for event in select(events, MARK)), default=0)


def _write_marks(request: RehearsalRequest, plain: Events) -> None:
    """Give the ranks of the runs with faults the step of each mark of the plain script."""
    ranks = sorted({event["rank"] for event in select(plain, MARK)})
    steps = [{event["mark"]: event["step"] for event in reversed(select(plain, MARK, rank=rank))} for rank in ranks]
    request.marks_file.write_text(json.dumps(steps))


def _read_files(request: RehearsalRequest) -> Iterator[tuple[str, list[str]]]:
    """Yield the name and the rows of each file that a launch has written, apart from caches and temporary files."""
    cwd = Path.cwd()
    caches = [Path(each).expanduser() for each in (tempfile.gettempdir(), "~/.cache", *download_caches().values())]
    # What the script hasn't written is a link in its view.
    for directory, _, names in request.mirror_dir.walk():
        files = {directory / name for name in names if not (directory / name).is_symlink()}
        event_files = {file for file in files if "tfevents" in file.name}  # which TensorBoard reads together
        for file in sorted(files - event_files) + [directory] * bool(event_files):
            path = "/" / file.relative_to(request.mirror_dir)
            if path.is_relative_to(cwd):
                name = str(path.relative_to(cwd))
            elif any(map(path.is_relative_to, caches)):
                continue
            else:
                name = str(path)
            if file.is_dir() or (file.is_file() and not _is_unchanged_copy(file, path)):
                yield name, read_rows(file)


def _is_unchanged_copy(file: Path, original: Path) -> bool:
    return original.exists() and original.stat().st_mtime_ns == file.stat().st_mtime_ns
