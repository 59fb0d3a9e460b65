"""Decides whether a process may continue a run that began with other initial weights; see `fingerprint.random_init`."""

from collections.abc import Callable, Mapping
from typing import Any, ClassVar

from outlast.config.context.launch_context import launch_context
from outlast.config.sources.script_options import MIN_RANDOM_SEED
from outlast.core.engine.run_context import RunContext
from outlast.core.run_dir.run_identity import INITIAL_STATE, is_allowed, rehashed_like
from outlast.programs.data.open_source import stored_metadata
from outlast.programs.state.fingerprint.random_init import RandomInit, changed_constants, first_seed, read_record
from outlast.programs.state.stateful_objects import StatefulObjects
from outlast.programs.state.tracking.ownership import summarize
from outlast.utils.script_seeds import ScriptSeeds, drawn_seed


def unseeded_draw_notices() -> list[str]:
    """Return the notice for a process's first run, if its script has drawn numbers that a restart wouldn't repeat."""
    seed = ScriptSeeds.before_first if ScriptSeeds.num_calls else drawn_seed()
    if seed is None or seed < MIN_RANDOM_SEED or UnseededResume.has_run or launch_context.is_launched:
        return []
    return [
        "outlast: the script has drawn random numbers without a seed. If they chose data or frozen weights, resuming "
        f"this run needs torch.manual_seed({seed}) above them; to avoid that, seed first, or use `outlast launch`"
    ]


class UnseededResume:
    """Waives the check of the initial weights if they are only another random draw. All ranks construct it together.

    Args:
        context: The run.
        objects: The stateful objects, in their initial state.
        fingerprint: The run's fingerprint. If the check is waived, its entry is replaced by the stored one.
        rehash: Computes it with a given hash function; see `rehashed_like`.

    Attributes:
        is_waived: Whether the run continues although this process drew other initial weights.
    """

    has_run: ClassVar[bool] = False
    """Whether this process has opened a run. Each run seeds the RNGs as it ends, so a later model isn't random."""

    def __init__(
        self, context: RunContext, objects: StatefulObjects, fingerprint: dict[str, Any], rehash: Callable[[bool], Any]
    ) -> None:
        self._context = context
        self._constants = objects.constants.hashes
        self._init = None
        self.is_waived = False
        if (digest := fingerprint.get(INITIAL_STATE)) and not UnseededResume.has_run and not context.ranks.layout:
            self._init = RandomInit.of(objects.model, objects.others, objects.front_end.hashes_data)
        UnseededResume.has_run = True
        theirs = context.ranks.first(self._stored_fingerprint() if self._init else {})
        ours = rehashed_like(theirs, fingerprint, rehash)
        stored = context.ranks.first(self._stored_digest(theirs, ours.get(INITIAL_STATE)))
        if stored and self._init:
            self._init.adopt(context.run_dir)
            fingerprint[INITIAL_STATE] = stored
            self.is_waived = True
        elif self._init and digest and context.ranks.rank == 0 and (self._init.is_seeded or not theirs):
            self._init.prepare_record(digest, self._constants)

    def on_first_commit(self) -> None:
        """Record the initial weights, now that the run has accepted them."""
        config = self._context.config
        is_read_only = self._context.is_replay
        if self._init and (config.checkpoint.enable or config.fault_tolerance.enable) and not is_read_only:
            self._init.record(self._context.run_dir)

    def on_first_load(self) -> None:
        """Log that a checkpoint or a peer's state replaces the initial weights, if those differ from the run's."""
        if self.is_waived and self._init:
            reason = "drew other random numbers than at its first start" if self._init.is_seeded else "set no seed"
            self._context.log(
                f"notice: the script {reason}, so the run's state replaces its initial weights{self._hint()}"
            )

    def for_data_check(self, metadata: Mapping[str, Any]) -> Mapping[str, Any]:
        """Return a checkpoint's metadata, as if from another command after a waiver: the data may be random too."""
        origin = metadata.get("origin")
        is_unseeded = self._init and not self._init.is_seeded
        return (
            {**metadata, "origin": {**origin, "command": ""}} if self.is_waived and is_unseeded and origin else metadata
        )

    def _stored_fingerprint(self) -> Mapping[str, Any]:
        """Return the fingerprint of the run's checkpoint. Before the first one, peers may have the run's state."""
        if metadata := stored_metadata(self._context.run_dir):
            return metadata.get("trajectory", {})
        has_peers = self._context.config.fault_tolerance.enable
        return {INITIAL_STATE: read_record(self._context.run_dir).get("digest")} if has_peers else {}

    def _stored_digest(self, stored: Mapping[str, Any], digest: str | None) -> str | None:
        """Return the digest of the stored run's initial state if it differs and may be waived, or else log why not."""
        context = self._context
        is_same = stored.get(INITIAL_STATE) in (None, digest)
        if not self._init or is_same or is_allowed(INITIAL_STATE, context.config.checkpoint.allow_change):
            return None
        if names := changed_constants(context.run_dir, self._constants):
            context.log(
                f"notice: {summarize(names)} had other values at the run's first start, and checkpoints omit frozen "
                f"weights: load them from a file, or seed right before creating them{self._hint()}"
            )
        elif self._init.matches(context.run_dir, stored):
            return stored[INITIAL_STATE]
        elif not self._init.is_seeded:
            context.log(
                f"notice: the script set no seed, and more than its random trainable weights may differ{self._hint()}"
            )
        return None

    def _hint(self) -> str:
        seed = first_seed(self._context.run_dir)
        return (
            f"; torch.manual_seed({seed}) at the script's top repeats the first start's random numbers" if seed else ""
        )
