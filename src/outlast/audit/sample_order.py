"""The check for deliberate changes after which a run may have skipped or repeated samples.

A script's events number its microbatches, and not its samples. The numbers stay consecutive through such a change.
"""

from collections.abc import Sequence

from outlast.audit.records import Change
from outlast.core.run_dir.run_identity import SAMPLE_ORDER_ENTRIES, display_name, moved_start


def describe_reordering(changes: Sequence[Change]) -> list[str]:
    """Return a note for each of a run's changes, in time order, that gives other samples to the same step numbers."""
    notes = list[str]()
    for number, change in enumerate(changes):
        keys = [*moved_start(change.changes), *(key for key in change.changes if key in SAMPLE_ORDER_ENTRIES)]
        is_rolled_back = any(later.step < change.step for later in changes[number:])
        if keys and not is_rolled_back:
            notes.append(
                f"samples may have been skipped or repeated after step {change.step}, because the order of the data or "
                f"the position in it depends on {', '.join(map(display_name, keys))}"
            )
    return notes
