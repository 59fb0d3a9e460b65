"""One replay of a range of steps: chooses the checkpoint, and recomputes segment by segment with a progress bar."""

import json
import shutil
import sys
import tempfile
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from pathlib import Path

from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn

from outlast.audit.records import Commit
from outlast.config import is_folder
from outlast.core.run_dir import checkpoint_files
from outlast.errors import ConfigError, UserError
from outlast.programs.records.script_start import stored_hash_seed
from outlast.tools.replay.checker import SegmentChecker, contributors
from outlast.tools.replay.mirror_tree import MirrorTree
from outlast.tools.replay.outcome import Outcome
from outlast.tools.replay.pinned_checkpoint import PinnedCheckpoint
from outlast.tools.replay.processes import ReplayFailedError, run_ranks
from outlast.tools.replay.record import RunRecord, Segment
from outlast.tools.replay.request import ReplayRequest
from outlast.tools.replay.segment_setup import ReplayOptions, make_request, with_checkpoint, with_mirror, with_output

MIN_STALL_S = 1800.0
"""The shortest time without an event after which a replay is given up. Loading and compiling may take minutes."""
STALL_STEPS = 20
"""The same, in the time that the run's groups together needed for a step."""
_MAX_STEP = 2**63 - 1
_SHOWN_FIELDS = ("loss", "grad_norm", "lr", "tokens", "skipped")


class Replay:
    """Recomputes steps of a run without changing it.

    Args:
        run: The run directory.
        first: The first step that has to be recomputed. The replay begins at the checkpoint before it.
        last: The last step. None: the run's last.
        options: What the user has changed.

    Attributes:
        begin: The step of that checkpoint, or 0.
        end: The last step.

    Raises:
        UserError: The run doesn't have these steps, or can't be replayed.
    """

    def __init__(self, run: str | Path, first: int, last: int | None, options: ReplayOptions) -> None:
        if not is_folder(str(run)):
            raise ConfigError(f"{run} is a URL: a replay needs the run directory, with its checkpoints and events")
        self.run_dir = Path(run)
        self._options = options
        if not (self.run_dir / "events").exists() and (
            inner := min(self.run_dir.glob("*/events/g*.jsonl"), default=None)
        ):
            raise ConfigError(f"{run} is not a run directory, but contains one: pass {inner.parents[1]}")
        self._checkpoint = PinnedCheckpoint.newest_before(self.run_dir, first)
        self.begin = self._checkpoint.step if self._checkpoint else 0
        reached = checkpoint_files.newest_step(self.run_dir, None) or 0  # first, because a live run advances
        self.record = RunRecord(self.run_dir, range(self.begin, (last or _MAX_STEP - 1) + 1))
        self.end = last or self.record.last_step
        if (step := max(first, self.end)) > self.record.last_step:
            raise ConfigError(f"{run} has no step {step}: expected 1 to {self.record.last_step}")
        if last is None and self.end < reached:
            raise UserError(
                f"{run} has a checkpoint of step {reached}, but its events end at step {self.end}: use a run directory "
                f"that has them all, or verify a part with --steps {first}:{self.end}"
            )
        if not self.record.commit(self.end):
            raise UserError(f"{run}/events has no record of step {self.end}: use the run directory of another host")
        for segment in self.record.segments(self.begin, self.end):  # rejects a missing script before any work
            make_request(self.run_dir, segment, options, Path())

    def step_seconds(self) -> float:
        """Return the time that the run's groups together took for a typical step of the range."""
        commits = map(self.record.commit, range(self.end, self.begin, -max(1, (self.end - self.begin) // 9)))
        times = sorted(self.record.details(each).seconds * len(each.holders) for each in commits if each)
        return times[(len(times) - 1) // 2]

    def run(self, inspects: bool = False, output: Path | None = None) -> Outcome:
        """Recompute the steps, and compare them with the record.

        Args:
            inspects: Whether to examine the last step.
            output: A run directory that receives that step's checkpoint, whether or not the steps match.

        Raises:
            UserError: The program failed.
        """
        outcome = self._recompute(self._checkpoint, self.end, inspects, output, "replaying")
        if outcome.verdict == "mismatch":
            self._confirm(outcome)
        return outcome

    def _confirm(self, outcome: Outcome) -> None:
        """Recompute the wrong step once more, because this host or a nondeterministic program may be to blame."""
        assert outcome.difference
        step = outcome.difference.step
        later = PinnedCheckpoint.newest_before(self.run_dir, outcome.verified_step + 1)
        checkpoint = later if later and later.step > self.begin else self._checkpoint
        again = self._recompute(checkpoint, step, False, None, "confirming") if step > self.begin else outcome
        if repr(again.difference) != repr(outcome.difference):  # NaN isn't equal to itself
            outcome.causes.append(
                "two replays differ from each other, so the program isn't deterministic, or this host is faulty"
            )

    def _recompute(
        self, checkpoint: PinnedCheckpoint | None, end: int, inspects: bool, output: Path | None, label: str
    ) -> Outcome:
        begin = checkpoint.step if checkpoint else 0
        outcome = Outcome(begin, verified_step=begin)
        columns = TextColumn(label), BarColumn(), MofNCompleteColumn(), TextColumn("steps"), TimeRemainingColumn()
        is_hidden = not sys.stderr.isatty() or self._options.shows_output
        with (
            tempfile.TemporaryDirectory(prefix="outlast-replay-", ignore_cleanup_errors=True) as temporary,
            Progress(*columns, console=Console(stderr=True), transient=True, disable=is_hidden) as bar,
        ):
            task = bar.add_task(label, total=end - begin)

            def show_progress(step: int) -> None:
                bar.update(task, completed=step - begin)

            for segment in self.record.segments(begin, end):
                scratch = Path(temporary, str(segment.begin)).resolve()
                is_last = segment.end == end
                scratch.mkdir()
                request = make_request(self.run_dir, segment, self._options, scratch)
                request = with_checkpoint(with_mirror(request, self.record.started_at), checkpoint)
                request = replace(request, inspects=inspects and is_last)
                if destination := output if is_last else scratch / "output":
                    request = with_output(request, destination)
                if not self._run_segment(segment, request, outcome, end * inspects, show_progress) or is_last:
                    break
                checkpoint = PinnedCheckpoint(scratch / "output", segment.end)
                shutil.rmtree(scratch, ignore_errors=True)
        return outcome

    def _run_segment(
        self, segment: Segment, request: ReplayRequest, outcome: Outcome, inspected: int, on_step: Callable[[int], None]
    ) -> bool:
        """Replay a segment until a difference makes that pointless. Return whether it was completed.

        The step `inspected` is still worth reaching if it is the one that differs, or if only rounding differs.
        """
        options = self._options
        stall_s = max(MIN_STALL_S, STALL_STEPS * self.step_seconds())
        is_other_program = bool(options.program) or options.program_args is not None
        checker = SegmentChecker(self.record, segment, request, outcome, is_other_program)
        try:
            env = stored_hash_seed(Path(request.run_dir))
            env |= MirrorTree(request.mirror_dir).cache_environment(request.directory, request.writable)
            with closing(run_ranks(request, env, stall_s)) as events:
                for event in events:
                    checker.observe(event)
                    on_step(max(outcome.last_step, segment.begin))
                    is_worthwhile = inspected and (checker.is_rounding or outcome.last_step == inspected)
                    if checker.is_settled and not is_worthwhile:
                        return False
        except ReplayFailedError as e:
            is_offline = not request.allows_network and not request.connection_file.exists()  # else it is named
            hints = checker.explain_failure()
            if not hints and not options.shows_output:
                hints.append("--verbose shows its output")
            if "/" not in request.writable:
                hints.append("if a write was denied, --allow-write DIR permits it")
            if is_offline:
                hints.append("if it needs a connection, pass --allow-network")
            hint = "; ".join(hints)
            problem = str(e).replace(str(request.mirror_dir), "")
            raise UserError(f"can't replay {self.run_dir}: {problem}{f' ({hint})' if hint else ''}") from None
        if request.inspects and checker.last_commit:
            outcome.step = self._describe_step(checker.last_commit) | json.loads(request.inspection_file.read_text())
        return True

    def _describe_step(self, replayed: Commit) -> dict[str, object]:
        recorded = self.record.commit(replayed.step)
        assert recorded
        return {
            "step": replayed.step,
            **{name: getattr(replayed, name) for name in _SHOWN_FIELDS},
            "recorded": {name: getattr(recorded, name) for name in _SHOWN_FIELDS},
            "computed_by": contributors(self.record, recorded),
        }
