"""Whether a framework's trainer gives each of `--data-parallel`'s ranks the samples that DDP would give it.

A run of release 0.3.0 took consecutive batches of the script's own loader instead, and keeps doing so to its end.
Its position counts batches in that order, so another order would skip and repeat samples of the open epoch.
"""

from dataclasses import dataclass, field
from pathlib import Path

from outlast.config.context.training_context import TrainingContext
from outlast.core.run_dir.run_identity import display_name
from outlast.programs.data.open_source import stored_metadata
from outlast.utils.messages.startup_notices import StartupNotice

_ENTRY = "sampling"


@dataclass(frozen=True)
class DdpSampling:
    """How a run divides its samples.

    Attributes:
        num_ranks: The number of DDP ranks whose samples the run reads. 1 if it reads the script's loader as it is.
        is_outdated: Whether that is only because an earlier release has begun the run.
        stored_entries: If the run has several ranks and a checkpoint, the names of its fingerprint's entries.
    """

    num_ranks: int = 1
    is_outdated: bool = False
    stored_entries: frozenset[str] | None = field(default=None, compare=False)

    @classmethod
    def of_run(cls, run_dir: str | Path, context: TrainingContext) -> "DdpSampling":
        """Return the sampling of the run in a directory or the context's store, or else that of a new run."""
        if (num_ranks := context.ddp_ranks or 1) == 1:
            return cls()
        stored = stored_metadata(run_dir, context.store)
        if not stored:
            return cls(num_ranks)
        entries = frozenset(map(display_name, stored["trajectory"]))
        return cls(num_ranks, stored_entries=entries) if _ENTRY in entries else cls(is_outdated=True)

    @property
    def settings(self) -> dict[str, str]:
        """The entry of the run's fingerprint by which `of_run` recognizes it."""
        return {_ENTRY: "as under DDP"} if self.num_ranks > 1 else {}

    @property
    def notice(self) -> str:
        """The line to log for an outdated run."""
        message = (
            "notice: as when this run began, --data-parallel takes consecutive batches of the script's loader, and "
            "not those of DDP's ranks"
        )
        return StartupNotice("earlier_sampling", message)
