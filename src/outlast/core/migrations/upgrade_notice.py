"""The one notice with which a run of an earlier release continues."""

from collections.abc import Mapping
from typing import Any

from outlast.core.migrations.fingerprints import uncompared_entries
from outlast.core.run_dir.run_identity import NUMERICS_KEY, Metadata, display_name, numerics_version

_BEHAVIOR_FLAGS = (
    "omits_cleared_losses",
    "omits_frozen_entries",
    "keeps_accumulation_steps",
    "seeds_evaluation_batches",
)
"""Releases up to 0.7.0 stored one of these as false if they imitated an older release, whatever their numerics."""


def upgrade_notice(metadata: Metadata, fingerprint: Mapping[str, Any], is_finished: bool) -> str:
    """Return the line to log when a process with a fingerprint resumes from a checkpoint, or "" if none is due."""
    stored = metadata["trajectory"]
    clauses = list[str]()
    if not is_finished and numerics_version(stored) < numerics_version(fingerprint):
        clauses.append(
            f"this run was trained with outlast's numerics {stored.get(NUMERICS_KEY)} up to step {metadata['step']}, "
            f"and this version of outlast has numerics {fingerprint[NUMERICS_KEY]}: further steps may compute "
            "different weights than the older version would"
        )
    elif not is_finished and any(metadata.get(flag) is False for flag in _BEHAVIOR_FLAGS):
        clauses.append(
            f"this run has behaved as its first release did up to step {metadata['step']}: further steps may compute "
            "different losses, evaluations and weights than that release would"
        )
    if names := ", ".join(map(display_name, uncompared_entries(stored, fingerprint))):
        clauses.append(f"an earlier release stored these in another form, so a change would go unnoticed: {names}")
    return f"notice: {'; '.join(clauses)}" if clauses else ""
