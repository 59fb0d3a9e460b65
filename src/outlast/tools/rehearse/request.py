"""What the command asks of a launcher and its ranks, and the events with which they answer."""

from dataclasses import dataclass
from pathlib import Path

from outlast.core.events.typed_emit import UncheckedKind

REQUEST = "OUTLAST_REHEARSAL"
"""Environment variable with the request, as JSON."""
STATE = UncheckedKind("rehearsal_state")
"""Kind of the event that describes a group's state after a step or a heal."""
MESSAGE = UncheckedKind("message")
"""Kind of the event in `scratch` for a logged line or a warning."""
CLOCK = UncheckedKind("clock")
"""Kind of the event in `scratch` for a line of the program that reads a clock."""
MARK = UncheckedKind("rehearsal_mark")
"""Kind of the event for a backward pass of a script that has its own loops."""
MIN_STEPS = 6
"""Two steps before the kill, so that the optimizer has a state, two up to the stop, and two after the resume."""
VICTIM = 0
"""The group that is killed. It is the first leader."""


@dataclass(frozen=True)
class RehearsalRequest:
    """One launch of a rehearsal. In semi-synchronous training, its steps are rounds.

    Attributes:
        scratch: A temporary directory, with the run directory and the program's view of the file system.
        writable: The directories that the program may change.
        allows_network: Whether it may connect to other hosts.
        last_step: The step after which the groups wait to be ended.
        epoch_batches: The number of batches to which epochs are shortened. 0: they aren't. None: the ranks choose it.
        kill_after: The step after which a group is killed, or 0. A lone group makes two more, and saves the first.
        stop_after: The step after which all groups are stopped, or 0.
        recorded_samples: If set, optimizer steps are recorded for `--original`, in epochs of so many samples (0: all).
        recorded_ranks: The number of DDP ranks on which the original is to be compared.
        has_own_loops: Whether the script is known to have its own loops. A launch that finds out ends after a step.
        is_slow: Whether such a script's steps are delayed.
        spawned_ranks: The number of ranks that such a script starts itself, or 0.
    """

    scratch: str
    writable: list[str]
    allows_network: bool
    last_step: int
    epoch_batches: int | None = 0
    kill_after: int = 0
    stop_after: int = 0
    recorded_samples: int | None = None
    recorded_ranks: int = 1
    has_own_loops: bool = False
    is_slow: bool = False
    spawned_ranks: int = 0

    def record_file(self, step: int) -> Path:
        """Return the file with the record of an optimizer step."""
        return Path(self.scratch, f"step{step}.safetensors")

    @property
    def run_dir(self) -> Path:
        """The rehearsal's run directory."""
        return Path(self.scratch, "run")

    @property
    def kill_marker(self) -> Path:
        """A file that the victim creates before it kills itself."""
        return Path(self.scratch, "killed")

    @property
    def store(self) -> Path:
        """The store of a script that has its own loops. It outlives `scratch`."""
        return Path(self.scratch).with_name("store")

    @property
    def marks_file(self) -> Path:
        """The file with the plain script's marks, once those are known; see `own_loops.py`."""
        return Path(self.scratch).with_name("marks.json")

    @property
    def mirror_dir(self) -> Path:
        """The root of the program's copy-on-write view of the file system."""
        return Path(self.scratch, "mirror")
