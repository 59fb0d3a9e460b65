"""The results that a run's store holds, which `outlast download` fetches and `outlast rm --last` verifies."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from outlast.config.store_urls import absolute_location
from outlast.core.events.launch_ends import is_finished
from outlast.core.events.leader_losses import LOST_WITH_LEADER
from outlast.core.events.rollback_log import Rollback
from outlast.core.store.checkpoint_store import CheckpointStore, valid_checkpoints
from outlast.core.store.client.remote_fs import RemoteFS, explain_read_errors
from outlast.launch.outputs.finished import finished_step
from outlast.launch.outputs.index import OutputIndex, pending_rollbacks
from outlast.launch.outputs.log_chunks import Chunk, fetch_outputs, stored_outputs
from outlast.launch.outputs.names import APPENDED
from outlast.launch.outputs.verification import OutputVerifier
from outlast.tools.dashboard.status import RUNNING_STATES
from outlast.tools.runs.location import RunLocation
from outlast.tools.runs.reader import read_status


@dataclass(frozen=True)
class StoreListing:
    """What a run's store holds.

    Attributes:
        store: Its address.
        objects: The name of each object under `outputs/` that isn't discarded or deleted -> its size in bytes.
        steps: The steps of the valid checkpoints.
        index: The run's own record of its outputs, which also knows those that never reached the store.
        rollbacks: The run's rollbacks.
        final_step: The step at which the store marks the run as finished, or None if it doesn't.
        is_reopened: Whether a later launch is changing that result, or has left it half changed.
        lost_with_leader: What the run has continued without, according to its newest checkpoint.
    """

    store: str
    objects: dict[str, int]
    steps: list[int]
    index: OutputIndex
    rollbacks: list[Rollback]
    final_step: int | None
    is_reopened: bool
    lost_with_leader: list[str]

    @classmethod
    def read(cls, store: str) -> "StoreListing":
        """List a store. Raise `StorageError` if it can't be read."""
        checkpoints = CheckpointStore(store)
        with explain_read_errors(store):
            index = OutputIndex.read(store)  # first, so that it has no upload that the listing lacks
            sizes = {name.removeprefix("outputs/"): size for name, size in RemoteFS(store).files("outputs").items()}
            rollbacks = checkpoints.rollbacks()
            metadata = valid_checkpoints(checkpoints.steps(), rollbacks)
            steps = sorted(metadata, reverse=True)
            discarded = index.discarded(sizes, pending_rollbacks(store, rollbacks), steps)
        objects = {name: size for name, size in sizes.items() if name not in discarded}
        for name in [*filter(index.is_kept_for_resume, objects)]:
            if APPENDED + name not in objects:
                del objects[name]
        final_step = finished_step(objects, steps)
        is_reopened = final_step is not None and _is_reopened(store, final_step)
        lost_with_leader = metadata[steps[0]].get(LOST_WITH_LEADER, []) if steps else []
        return cls(store, objects, steps, index, rollbacks, final_step, is_reopened, lost_with_leader)

    @property
    def is_finished(self) -> bool:
        """Whether the run has finished and copied its last outputs."""
        return self.final_step is not None and not self.is_reopened

    @property
    def newest_step(self) -> int:
        """The final step, or else the step of the newest checkpoint, or else 0."""
        return self.final_step or max(self.steps, default=0)

    @cached_property
    def outputs(self) -> dict[str, list[Chunk]]:
        """The name of each output -> its chunks."""
        return stored_outputs(self.objects)

    @cached_property
    def lost(self) -> list[str]:
        """The outputs whose newest version has never reached the store."""
        return self.index.missing(self.rollbacks, self.newest_step)

    @cached_property
    def absent(self) -> list[str]:
        """The outputs of a finished run that were uploaded, and have disappeared from the store."""
        return self._verifier.absent(self.outputs) if self.is_finished else []

    @property
    def predates_hashes(self) -> bool:
        """Whether a release up to 0.6.0 has uploaded some of the outputs. The first ones wrote no index at all."""
        index = self.index
        if self.is_finished and self.outputs and not (index.uploads or index.logs or index.damaged):
            return True
        return any(not version.hash for name in self.outputs if (version := self.index.stored(name)))

    @cached_property
    def _verifier(self) -> OutputVerifier:
        return OutputVerifier(self.store, self.index, self.rollbacks, self.objects)

    def fetch(self, names: Iterable[str], staging: Path, receive: Callable[[str, Path, bool], object]) -> list[str]:
        """Download and verify some outputs, and return the damaged ones. The driver's errors propagate.

        Args:
            names: The outputs.
            staging: A directory for the files.
            receive: Called with the name and the file of each output, and with whether that is damaged.
        """
        damaged = list[str]()

        def verify(name: str, file: Path) -> None:
            if is_damaged := self._verifier.is_damaged(name, file):
                damaged.append(name)
            receive(name, file, is_damaged)

        fetch_outputs(RemoteFS(f"{self.store}/outputs"), {name: self.outputs[name] for name in names}, staging, verify)
        return sorted(damaged)


def _is_reopened(store: str, final_step: int) -> bool:
    """Return whether the events show that a finished run was taken up again, which needs no new checkpoint."""
    state, status = read_status(RunLocation.at(absolute_location(store)), is_brief=True)
    if not state.attempts or is_finished(state.attempts, state.steps.last_commit_at, status["step"] == final_step):
        return False
    is_extended = max(status["step"], status["steps"]) > final_step or status["training"] > 1
    # A host that has only come too late, and was then stopped or lost, leaves the results as they were.
    return is_extended or status["state"] in (*RUNNING_STATES, "failed")
