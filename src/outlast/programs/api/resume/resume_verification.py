"""Verifies a resume: the step after a checkpoint must have the losses that it had in the process which wrote it.

That step runs after the checkpoint is written, so its losses are in a file of their own. A process that stops computes
one more microbatch for them.
"""

import json
import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from typing import Any

import xxhash

from outlast.config.context import remedies
from outlast.core.checkpoint.numerics_version import SCRIPT_NUMERICS
from outlast.core.engine.engine import Engine
from outlast.core.gradients.numerics.host_description import describe_platform
from outlast.core.gradients.numerics.microbatch_summary import num_compilations
from outlast.core.gradients.numerics.rounding import OTHER_ROUNDING, is_loss_rounding, required_error_suffix
from outlast.core.run_dir.checkpoint_files import NEXT_LOSSES, checkpoint_steps
from outlast.errors import UserError
from outlast.programs.state.tracking.tracker import StateTracker
from outlast.utils.files import bounded_json
from outlast.utils.files.atomic_fs import write_atomic
from outlast.utils.messages.startup_notices import StartupNotice

DATA, COMPUTATION = "data", "computation"
"""The entries of `allow_change` that permit other batches, and another loss for the same batch."""
MAX_MICROBATCHES = 8
"""How many microbatches of a step are compared."""
_MAX_RECORDS = 32
_MAX_NAMES = 8
TOLERANCE = 1e-6
LOSS_IS_UNCHANGED = "the recorded loss is reproduced"

Record = Mapping[str, Any]
"""A step's `losses`, the hash of its first `batch` or None, and the `kernels` and `rollbacks` that it ran with.

Newer records also have the `epsilon` of its lowest precision.
"""


def is_close(recorded: str, found: str, tolerance: float = TOLERANCE) -> bool:
    """Return whether two losses, each given as its `repr`, are as equal as the same kernels make them."""
    return recorded == found or math.isclose(float(recorded), float(found), rel_tol=tolerance)


def find_mismatch(recorded: Record, found: Record) -> tuple[list[str], str] | None:
    """Return the entries of `allow_change` that would permit a difference between two records, and a description."""
    pairs = enumerate(zip(recorded["losses"], found["losses"], strict=False))
    for slot, (old, new) in ((slot, pair) for slot, pair in pairs if not is_close(*pair)):
        losses = f"a microbatch had the loss {float(old):.8g} before the restart, and has {float(new):.8g} now"
        if slot or None in (recorded["batch"], found["batch"]):
            return [COMPUTATION, DATA], f"the data or the computation differs: {losses}"
        if recorded["batch"] == found["batch"]:
            return [COMPUTATION], f"the data is the same, but the computation differs: {losses}"
        return [DATA], f"the data differs: {losses}"
    return None


def differs_by_rounding(recorded: Record, found: Record) -> bool:
    """Return whether rounding can explain the differences between two records."""
    epsilon = max(recorded.get("epsilon", 0.0), found["epsilon"])  # an idle group has observed none
    is_same_data = len({recorded["batch"], found["batch"]} - {None}) < 2
    pairs = zip(recorded["losses"], found["losses"], strict=False)
    return is_same_data and all(is_loss_rounding(float(old), float(new), epsilon) for old, new in pairs)


def list_attributes(names: Sequence[str]) -> str:
    """Join names for a message. Of an attribute that several objects have, only the first is listed."""
    by_attribute = dict[str, str]()
    for name in names:
        by_attribute.setdefault(name.rpartition(".")[2], name)
    listed = [*by_attribute.values()][:_MAX_NAMES]
    return ", ".join(listed) + (f" and {len(names) - len(listed)} more" if len(names) > len(listed) else "")


class ResumeVerifier:
    """Records the losses of the step after each checkpoint, and compares them after a resume.

    Attributes:
        is_requested: Whether the program is taken to be reproducible, until the engine finds otherwise.
        expected: The record that the open step must match, if any.
        harmless: Describes the harmless differences from the run's fingerprint, until they are reported.
    """

    harmless = ""

    def __init__(self, engine: Engine, tracker: StateTracker) -> None:
        self._tracker = tracker
        self._engine = engine
        self.is_requested = False
        self._file = engine.run_dir / NEXT_LOSSES
        self.expected: Record | None = None
        self._state_id = self._resumed_id = ""
        self._has_checkpoint = self._is_resumed = False

    @property
    def is_enabled(self) -> bool:
        """Whether losses are recorded and compared."""
        return self.is_requested and not self._engine.reproducibility.nondeterminism

    def on_commit(self, update_hash: str) -> None:
        """Note that a step was committed."""
        self._state_id = f"{self._engine.step}:{xxhash.xxh3_64_hexdigest(update_hash.encode())}"
        self.expected = None
        self._has_checkpoint = False
        self._is_resumed = False

    def on_first_update(self, is_loaded: bool, is_healed: bool) -> None:
        """Report the harmless differences that no recorded loss has confirmed, if this process continues a run."""
        engine = self._engine
        is_rechecked = self.is_enabled and engine.workload.spec.recheck_after_heal and engine.sync.is_synchronous
        if is_healed and is_rechecked:
            self.report_harmless("this group is rejected if it doesn't reproduce a peer's microbatch")
        elif is_loaded or engine.coordinator.num_groups > 1:
            self.report_harmless("")

    def report_finished_run(self, obstacle: str) -> None:
        """Say whether step 1 of a finished run was recomputed. `obstacle` is a clause that says why not."""
        if obstacle:
            message = (
                f"notice: the finished run wasn't verified against this script and its data, because {obstacle}; "
                "if you have changed what it trains, give the job another store or run directory"
            )
        else:
            message = "verified the finished run: step 1 has the loss that was recorded"
        self._engine.log(StartupNotice("finished_run_check", message))
        self.report_harmless("" if obstacle else LOSS_IS_UNCHANGED)

    def report_harmless(self, evidence: str) -> None:
        """Log the harmless differences once. Without a clause that gives the evidence for that, it is a warning."""
        if self.harmless and evidence:
            self._engine.log(f"notice: the run was trained with {self.harmless}. Continuing, because {evidence}")
        elif self.harmless:
            self._engine.log(
                f"warning: the run was trained with {self.harmless}. That is usually harmless, but no recorded loss "
                "confirms it: if the change affects training, use another run directory or store"
            )
        self.harmless = ""

    def on_checkpoint(self) -> None:
        """Note that this group writes a checkpoint of the last commit."""
        self._has_checkpoint = True

    def metadata(self) -> dict[str, Any]:
        """Return what identifies the state, and the record for a group that heals before it is verified."""
        return {"state_id": self._state_id} | ({"expected": self.expected} if self.expected else {})

    def load_metadata(self, metadata: Mapping[str, Any], is_checkpoint: bool) -> None:
        """Adopt a loaded state's identity, and look up its record. All ranks call this together."""
        self._adopt(metadata, is_checkpoint)
        if is_checkpoint:
            self._resumed_id = self._state_id
        self._has_checkpoint = self._is_resumed = bool(self._state_id) and self._state_id == self._resumed_id
        self._engine.microbatch_events.hold(bool(self.expected))

    def _adopt(self, metadata: Mapping[str, Any], is_checkpoint: bool) -> None:
        self._state_id = metadata.get("state_id", "")
        self.expected = metadata.get("expected")
        if is_checkpoint:
            self.expected = self._engine.ranks.first(self._read().get(self._state_id))

    @property
    def needs_record(self) -> bool:
        """Whether this group has written a checkpoint of the last commit, whose next step it has yet to record."""
        return self.is_enabled and self._has_checkpoint and not self._is_resumed

    @property
    def hashes_batch(self) -> bool:
        """Whether this group or a peer probably records or verifies the open step."""
        is_scheduled = self._engine.reached_multiple(self._engine.checkpoints.interval)
        return self.is_enabled and (self._has_checkpoint or is_scheduled or bool(self.expected))

    def on_losses(self, losses: Sequence[float], batch: int | None) -> None:
        """Verify and record the open step's losses, as far as that is due. All ranks call this together.

        Raises:
            UserError: They differ from the recorded ones for no known reason.
        """
        engine = self._engine
        if not (self._has_checkpoint or self.expected):
            return
        found = self._describe(losses, batch)
        if self.expected:
            self._verify(self.expected, found)
        elif self._is_resumed:
            engine.log(f"notice: this resume can't be verified, because no loss of step {engine.step + 1} was recorded")
        if self._has_checkpoint:
            self._write(found)

    def _describe(self, losses: Sequence[float], batch: int | None) -> Record:
        """Return rank 0's record of some losses."""
        engine = self._engine
        found = {
            "losses": [*map(repr, losses[:MAX_MICROBATCHES])],
            "batch": batch,
            "epsilon": engine.workload.accumulator.epsilon,
            "kernels": [self._platform, bool(num_compilations())],
        }
        return engine.ranks.first(found | {"rollbacks": sorted(engine.checkpoints.loader.rollbacks)})

    def _write(self, found: Record) -> None:
        engine = self._engine
        if engine.ranks.rank == 0:
            kept = {str(step) for step in checkpoint_steps(engine.run_dir)}  # most interim checkpoints are gone
            records = sorted(self._read().items(), key=lambda pair: pair[0].partition(":")[0] in kept)
            with suppress(OSError):  # the next checkpoint reports a full disk
                write_atomic(self._file, json.dumps(dict(records[1 - _MAX_RECORDS :]) | {self._state_id: found}) + "\n")
            engine.checkpoints.upload_losses()

    def _verify(self, recorded: Record, found: Record) -> None:
        engine = self._engine
        if not (mismatch := find_mismatch(recorded, found)):
            engine.log(f"verified the resume: step {engine.step + 1} has the loss that was recorded")
            self.report_harmless(LOSS_IS_UNCHANGED)
            return
        allowed = engine.config.checkpoint.allow_change
        (names, text) = mismatch
        reasons = {
            "allow_change permits that": any(name in allowed for name in (*names, "structure")),
            "settings were changed on purpose": any(step == engine.step for step, *_ in engine.changes),
            "that step was rolled back": recorded["rollbacks"] != found["rollbacks"],
            "the hardware, a library or torch.compile has changed": COMPUTATION in names
            and recorded["kernels"] != found["kernels"]
            and (not self.harmless or differs_by_rounding(recorded, found)),
        }
        if reason := next((reason for reason, applies in reasons.items() if applies), ""):
            engine.log(f"notice: in step {engine.step + 1}, {text}. Continuing, because {reason}")
        else:
            self._on_mismatch(recorded, found, names, text)

    def _on_mismatch(self, recorded: Record, found: Record, names: list[str], text: str) -> None:
        """Reject the resume, unless rounding explains the difference. `names` and `text` are from `find_mismatch`."""
        engine = self._engine
        if differs_by_rounding(recorded, found):
            if not engine.reproducibility.allows_rounding:
                raise UserError(
                    f"in step {engine.step + 1}, {text}{required_error_suffix()}{engine.reproducibility.gpu_difference}"
                )
            restored = list_attributes(self._tracker.restored_library_names())
            engine.log(
                f"notice: in step {engine.step + 1}, {text}. Rounding explains that, but so might a small edit"
                + (f", or a library's value that was restored: {restored}" if restored else "")
            )
            engine.reproducibility.note_nondeterminism(OTHER_ROUNDING, warns=True)
            return
        raise self._rejection(names, text)

    def _rejection(self, names: list[str], text: str) -> UserError:
        engine = self._engine
        return UserError(
            f"the run in {engine.run_dir} doesn't continue as it would have. In step {engine.step + 1}, {text}. "
            f"{self._advice()}. Only if you have changed the {names[0]} on purpose, pass "
            f"{remedies.allow_change(names[:1])}; otherwise that trains a wrong model"
            f"{engine.reproducibility.gpu_difference}"
        )

    def _advice(self) -> str:
        """Return where to look for the cause of a difference."""
        places = (
            "for an edit, for state that a warning has named, and for an order that comes from a set (see "
            "PYTHONHASHSEED) or, without `outlast launch`, from a directory listing"
        )
        if self.harmless:
            return f"The run was trained with {self.harmless}. Also look {places}"
        if restored := list_attributes(self._tracker.restored_library_names()):
            return (
                f"These values of libraries were restored: {restored}. If one stands for something that each process "
                f"must set up, such as a hook, pass {remedies.option('untracked', ['NAME'])}. Also look {places}"
            )
        return f"Look {places}"

    @cached_property
    def _platform(self) -> str:
        platform = describe_platform(self._engine.ranks.device, self._engine.config.training.deterministic)
        return xxhash.xxh3_64_hexdigest(repr([platform, SCRIPT_NUMERICS]).encode())

    def _read(self) -> dict[str, Record]:
        with suppress(OSError, ValueError, AttributeError):
            records = bounded_json.load(self._file).items()
            return {
                key: record for key, record in records if record.keys() >= {"losses", "batch", "kernels", "rollbacks"}
            }
        return {}
