"""What the command asks of its rank processes, and the files through which they answer."""

import dataclasses
import json
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from outlast.core.events.typed_emit import UncheckedKind

READY = UncheckedKind("replay_ready")
"""Kind of the event that the front end is set up, with its own fingerprint."""
DONE = UncheckedKind("replay_done")
"""Kind of the event that the last step is applied."""


@dataclass(frozen=True)
class ReplayRequest:
    """The recomputation of one segment of a run.

    Attributes:
        scratch: A temporary directory.
        run_dir: The recorded run, which must not be changed.
        end: The last step to compute.
        trajectory: The recorded fingerprint.
        groups: The number of groups that the run expected, or 0 without fault tolerance.
        ranks: The number of rank processes.
        threads: The number of CPU threads, or 0 for the default.
        deterministic: Whether GPUs may use only deterministic kernels.
        trained_at: The Unix time at which the run's process was ready to train.
        replayed_at: The same for the start of the replay.
        directory: The program's working directory.
        program: A user's script, as from `Program.to_dict`. None for a `Trainer`.
        script_options: The launcher's options for it, as from `ScriptOptions.to_dict`.
        config_text: A `Trainer`'s config, as TOML.
        overrides: Settings that the user has passed, as arguments.
        tokenizer: A tokenizer for the samples, if the user has named one.
        shows_output: Whether the ranks' output goes to stderr, instead of a file in the scratch directory.
        writable: The directories that the program may change.
        allows_network: Whether it may connect to anything but its own processes.
        shares: The terms and the shares per term of float accumulation, if their order was fixed.
        digest_version: The version of the recorded digests that are compared.
        descriptors: The open files of the checkpoint that is loaded.
        allow_change: The entries in which the fingerprint differs from that of the checkpoint that is loaded.
        checks_start: Whether the loaded state must have its recorded digest, which other settings or ranks change.
        inspects: Whether to examine the last step.
        output: The run directory to which the last step's checkpoint is written, or "".
        metadata: Further metadata of that checkpoint.
    """

    scratch: str
    run_dir: str
    end: int
    trajectory: dict[str, Any]
    groups: int
    ranks: int
    threads: int
    deterministic: bool
    trained_at: float
    replayed_at: float
    directory: str
    program: dict[str, Any] | None
    script_options: dict[str, Any]
    config_text: str
    overrides: list[str]
    tokenizer: str
    shows_output: bool
    writable: list[str]
    allows_network: bool
    shares: Sequence[int] | None = None
    digest_version: int = 2
    descriptors: list[int] = field(default_factory=list)
    allow_change: list[str] = field(default_factory=list)
    checks_start: bool = False
    inspects: bool = False
    output: str = ""
    metadata: dict[str, Any] = field(default_factory=dict)

    @property
    def scratch_run_dir(self) -> Path:
        """The replay's own run directory, which has the checkpoint to start from and receives the events."""
        return Path(self.scratch, "run")

    @property
    def mirror_dir(self) -> Path:
        """The root of the program's copy-on-write view of the file system."""
        return Path(self.scratch, "mirror")

    @property
    def inspection_file(self) -> Path:
        """Where rank 0 writes what it has found in the last step, as JSON. Samples may be too long for an event."""
        return Path(self.scratch, "inspection.json")

    @property
    def modified_inputs_file(self) -> Path:
        """Lists the files that the program has read and that are newer than the run, as one JSON string per line."""
        return Path(self.scratch, "modified-inputs.jsonl")

    @property
    def connection_file(self) -> Path:
        """Holds the last address that the program has tried to reach without `allows_network`."""
        return Path(self.scratch, "connection.txt")

    def write(self) -> Path:
        """Store the request in its scratch directory, and return the file."""
        file = Path(self.scratch, "request.json")
        file.write_text(json.dumps(dataclasses.asdict(self)))
        return file

    @classmethod
    def read(cls, file: str) -> "ReplayRequest":
        """Load a stored request."""
        return cls(**json.loads(Path(file).read_text()))
