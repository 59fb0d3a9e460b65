"""Keeps track of whether a run is reproducible, and of what explains it if two results differ."""

from collections.abc import Callable, Sequence

import torch

from outlast.config import Settings
from outlast.core.events import EventLog, kinds
from outlast.core.gradients.numerics.host_description import gpu_differences
from outlast.core.gradients.numerics.rounding import OTHER_ROUNDING, VARYING_ROUNDING, likely_kernels
from outlast.core.parallel import Ranks
from outlast.core.parallel.determinism import ALL_KERNELS_ALLOWED, nondeterministic_operation
from outlast.utils.messages.startup_notices import StartupNotice

_RESUME_RESULTS = ("bitwise", "unverified", "inexact")
"""From the best to the worst."""
_NO_KERNEL = "has no deterministic kernel"


def _is_rounding(reason: str) -> bool:
    """Return whether a reason for nondeterminism is a kernel's rounding. Checkpoints and peers give only its text."""
    return reason in (OTHER_ROUNDING, VARYING_ROUNDING, ALL_KERNELS_ALLOWED) or reason.endswith(_NO_KERNEL)


class Reproducibility:
    """Records the first reason why a run isn't reproducible, and tells the user once.

    Args:
        config: Returns the run's settings, which a replay replaces.
        events: Returns this process's event log, which the check of the data replaces for a while.
        ranks: The ranks of this group.
        log: Logs a line.

    Attributes:
        nondeterminism: Why the run isn't reproducible, or "". It is equal on all ranks, and turns off the checks that
            compare recomputed results.
        varies_beyond_rounding: Whether any reason that this rank knows of is more than a kernel's rounding.
        worst_resume: The fields of the first `resume_check` event with the run's worst result, unless that is
            "bitwise". Checkpoints keep them, because another host doesn't have the earlier events.
        gpu_difference: A suffix for messages about a mismatch, or "". It says how the GPUs or their kernel libraries
            differ between the groups, or from those of the resumed checkpoint.
    """

    def __init__(
        self, config: Callable[[], Settings], events: Callable[[], EventLog], ranks: Ranks, log: Callable[[str], None]
    ) -> None:
        self._config = config
        self._event_log = events
        self._ranks = ranks
        self._log = log
        self.nondeterminism = self.gpu_difference = ""
        self._suspected_nondeterminism = ""
        self.varies_beyond_rounding = False
        self.worst_resume: kinds.ResumeCheck | None = None

    def note_resume(self, check: kinds.ResumeCheck) -> None:
        """Log the result of a resume's check."""
        self._event_log().emit("resume_check", **check)
        worst = self.worst_resume["result"] if self.worst_resume else "bitwise"
        if _RESUME_RESULTS.index(check["result"]) > _RESUME_RESULTS.index(worst):
            self.worst_resume = check

    def load_worst_resume(self, check: kinds.ResumeCheck | None) -> None:
        """Adopt the `worst_resume` of a loaded state."""
        if check and check != self.worst_resume:
            self.note_resume(check)

    def suspect_nondeterminism(self, reason: str) -> None:
        """Record why this rank takes the run not to be reproducible, for `share_nondeterminism`."""
        self._suspected_nondeterminism = reason
        self.varies_beyond_rounding |= not _is_rounding(reason)

    def own_nondeterminism(self) -> str:
        """Return why this rank has found that the run isn't reproducible, or ""."""
        operation = nondeterministic_operation()
        return f"{operation} {_NO_KERNEL}" if operation else self._suspected_nondeterminism

    def share_nondeterminism(self, is_found: bool | None = None) -> None:
        """Warn once if any rank has an `own_nondeterminism`, and record it. `is_found` says so, if that is known."""
        if self.nondeterminism:
            return
        reason = self.own_nondeterminism()
        if is_found is None:
            is_found = self._ranks.any(bool(reason))
        if is_found:
            self.note_nondeterminism(max(self._ranks.all(reason)), warns=True)

    def note_nondeterminism(self, reason: str, warns: bool = False) -> None:
        """Record why the run isn't reproducible, unless `reason` is empty or one is known already."""
        if reason and not _is_rounding(reason):
            self.varies_beyond_rounding = True
        if reason and not self.nondeterminism:
            self.nondeterminism = reason
            self._event_log().emit("nondeterminism", reason=reason)
            if warns:
                kernels = likely_kernels() if reason in (OTHER_ROUNDING, VARYING_ROUNDING) else ""
                message = (
                    f"warning: this program isn't reproducible: {reason}{kernels}. It trains and resumes, but a "
                    "restart may change the result, and rechecks are off; "
                    f"see 'Faults and reproducibility' in `outlast docs operations`{self.gpu_difference}"
                )
                self._log(StartupNotice("not_reproducible", message))

    @property
    def allows_rounding(self) -> bool:
        """Whether two results of a microbatch may differ by rounding, because nothing has required determinism."""
        return not self._config().training.require_deterministic and torch.get_deterministic_debug_mode() != 2

    def compare_gpus(self, subjects: str, descriptions: Sequence[object]) -> None:
        """Record the first difference between descriptions of GPUs, and log it unless such differences are expected."""
        if not self.gpu_difference and (found := gpu_differences(descriptions)):
            self.gpu_difference = f". Note that {subjects} differ in {found}"
            ft = self._config().fault_tolerance
            if not (ft.semi_sync_method or ft.mixed_hardware):
                message = (
                    f"notice: kernels may round differently: {subjects} differ in {found}; "
                    "see 'Reproducibility on GPUs' in `outlast docs operations`"
                )
                self._log(StartupNotice("other_kernels", message))
