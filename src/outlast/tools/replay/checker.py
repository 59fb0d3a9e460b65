"""Follows the events of a replay, checks each against the record, and explains the first difference."""

import json
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from outlast.audit.records import Commit, read_record
from outlast.core.run_dir.run_identity import describe_differences
from outlast.tools.replay.comparison import (
    Difference,
    changed_settings,
    compare_commits,
    pattern_causes,
    rounding_causes,
)
from outlast.tools.replay.outcome import Contributor, Outcome
from outlast.tools.replay.record import CommitDetails, Process, RunRecord, Segment
from outlast.tools.replay.request import READY, ReplayRequest

_SHOWN_FILES = 3


class SegmentChecker:
    """Compares the replay of one segment with the record, and updates an `Outcome`.

    Args:
        record: The run's record.
        segment: The steps that are replayed.
        request: How they are replayed.
        outcome: The results of earlier segments.
        is_other_program: Whether the user has replaced the script or its arguments.

    Attributes:
        is_rounding: Whether the difference may be only rounding, so that later steps still resemble the run's.
        last_commit: The replay's latest commit.
    """

    def __init__(
        self, record: RunRecord, segment: Segment, request: ReplayRequest, outcome: Outcome, is_other_program: bool
    ) -> None:
        self._record = record
        self._segment = segment
        self._request = request
        self._outcome = outcome
        self._is_other_program = is_other_program
        self._replayed: dict[str, Any] = {"trajectory": request.trajectory}
        """The fields of the replay's `start` event, with its own fingerprint."""
        self._is_first = True
        self._only_digests_differ = False
        self.is_rounding = outcome.difference is not None
        self.last_commit: Commit | None = None

    @property
    def is_settled(self) -> bool:
        """Whether a difference was found, and further steps can't change what it means."""
        return self._outcome.difference is not None and not self._only_digests_differ

    def observe(self, event: Mapping[str, Any]) -> None:
        """Take the replay's next event."""
        if event["kind"] == READY:  # paths that a script derives from its directory are within the mirror now
            text = json.dumps(event["trajectory"]).replace(json.dumps(str(self._request.mirror_dir))[1:-1], "")
            self._replayed["trajectory"] = json.loads(text)
        elif event["kind"] == "start":
            self._replayed = {**event, **self._replayed}
        elif event["kind"] == "commit":
            self._check_commit(event)
        elif event["kind"] == "digest" and not self._outcome.difference:
            self._check_digest(event["step"], event["sha256"])

    def _check_commit(self, event: Mapping[str, Any]) -> None:
        outcome = self._outcome
        (replayed, _) = read_record(event) or (None, 0)
        assert isinstance(replayed, Commit)
        outcome.last_step = replayed.step
        self.last_commit = replayed
        if not (recorded := self._record.commit(replayed.step)):
            outcome.unrecorded_steps += 1
            return
        process = self._record.process(recorded.life) or self._segment.process
        arithmetic = process.start.arithmetic, self._replayed["arithmetic"]
        outcome.has_exact_losses &= recorded.loss == replayed.loss or bool(recorded.skipped)
        details = self._record.details(recorded)
        difference = compare_commits((recorded, details), (replayed, CommitDetails.of(event)), arithmetic)
        if self._only_digests_differ and outcome.difference:
            self._only_digests_differ = not difference
            self._explain(outcome.difference, is_harmless=not difference)
        elif difference and not outcome.difference:
            self._explain(difference)
        outcome.has_gradient_hashes &= bool(details.gradient)
        outcome.matched_steps += not outcome.difference
        if not outcome.difference and details.gradient and not recorded.skipped:
            outcome.verified_step = replayed.step - 1  # only the right weights give the same gradient
        self._is_first = False

    def _check_digest(self, step: int, replayed: str) -> None:
        outcome = self._outcome
        recorded = self._record.digest(step, self._request.digest_version)
        if recorded == replayed:
            outcome.matched_digests += step > self._segment.begin or step == outcome.checkpoint
            outcome.verified_step = step
        elif recorded:
            # A script's state may include times and paths. Later steps show whether the weights differ too.
            self._only_digests_differ = self._segment.process.start.is_script
            self._explain(Difference(step, "digest", recorded, replayed))

    def _explain(self, difference: Difference, is_harmless: bool = False) -> None:
        """Record a difference, with the groups that computed its step and all innocent explanations."""
        outcome = self._outcome
        commit = self._record.commit(difference.step)
        processes = self._record.committers(difference.step) or [self._segment.process]
        start = processes[0].start
        has_user_code = processes[0].start.is_script or processes[0].program is not None
        recorded = {"trajectory": start.trajectory, "ranks": start.ranks, "several_groups": self._request.groups > 1}
        recorded |= {"nondeterminism": self._record.nondeterminism, "shares": self._segment.shares}
        rounding = rounding_causes(recorded, self._replayed, [process.start.platform for process in processes])
        if self._is_first and not any(process.start.platform for process in processes):
            rounding.append("the run didn't record its hardware and threads, which may differ from this host's")
        causes = self._changes(processes)
        notes = list[str]()
        self.is_rounding = bool(rounding) and not causes
        (causes if self._is_first else notes).extend(_changed_variables(processes))
        if is_harmless:
            causes.append("later steps match, so only state that doesn't affect them differs, such as a time or a path")
        causes += rounding
        if commit and not causes:
            causes = pattern_causes(difference, commit, self._is_first, has_user_code)
        if processes[0].start.is_script and difference.microbatches:
            notes.append("a sample that has changed in the script's data would look the same")
        if difference.step == outcome.checkpoint:
            notes.append("it is the checkpoint of this step that differs from the state that the run logged")
        is_exact = commit and difference.field != "digest" and self._record.details(commit).gradient
        if outcome.verified_step + 1 < difference.step and not is_exact:
            notes.append(
                f"the fault may be earlier: the last state known to match is that of step {outcome.verified_step}"
            )
        outcome.difference = difference
        outcome.causes = causes
        outcome.notes = notes
        outcome.computed_by = contributors(self._record, commit) if commit else []

    def explain_failure(self) -> list[str]:
        """Describe the differences from the run that may have made the program fail."""
        return self._changes([self._segment.process]) + _changed_variables([self._segment.process])

    def _changes(self, processes: list[Process]) -> list[str]:
        """Describe how the code, data and settings of the replay differ from those of the given processes."""
        found: list[str] = []
        if self._is_other_program:
            found.append("the script or its arguments were given on the command line")
        elif files := min((p.program.changed_sources() for p in processes if p.program), key=len, default=[]):
            found.append(f"{_describe_files(files)} {'has' if len(files) == 1 else 'have'} changed since the run")
        with suppress(FileNotFoundError):
            inputs = dict.fromkeys(map(json.loads, self._request.modified_inputs_file.read_text().splitlines()))
            found.append(f"the program reads {_describe_files([*inputs])}, modified after the run began")
        if (file := self._request.connection_file).exists():
            found.append(f"the program tried to connect to {file.read_text()}, which needs --allow-network")
        if settings := changed_settings(processes[0].start.trajectory, self._replayed["trajectory"]):
            found.append(f"the run was trained with {describe_differences(settings).replace('this run', 'the replay')}")
        return found


def _describe_files(files: list[str]) -> str:
    names = ", ".join(Path(file).name for file in files[:_SHOWN_FILES])
    return f"{names}, …" if len(files) > _SHOWN_FILES else names


def _changed_variables(processes: list[Process]) -> list[str]:
    names = min((p.program.changed_variables() for p in processes if p.program), key=len, default=[])
    return [f"the run had another value of the environment variable {name}" for name in names]


def contributors(record: RunRecord, commit: Commit) -> list[Contributor]:
    """Return the groups that computed a step's microbatches."""
    found: list[Contributor] = []
    for name, held in sorted(commit.holders.items()):
        group, _, incarnation = name.partition(":")
        if held:
            indices = tuple(sorted(held))
            found.append(Contributor(group, incarnation, record.host(name), indices, record.is_quarantined(name)))
    return found
