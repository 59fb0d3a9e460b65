"""The report of a checkpoint that a resume can't use, on disk or in the store."""

from collections.abc import Callable
from typing import Literal

Defect = Literal["incomplete", "damaged", "lacks files"]


def report_skip(
    log: Callable[[str], None],
    emit_event: Callable[..., None],
    step: int,
    defect: Defect,
    why: str,
    **fields: str,
) -> None:
    """Print a line and emit a `checkpoint` event, which gets the further fields."""
    lines = {
        "incomplete": f"skipping the incomplete checkpoint of step {step}, because {why}",
        "damaged": f"skipping the damaged checkpoint of step {step}: {why}",
        "lacks files": f"skipping the checkpoint of step {step}, because {why}",
    }
    log(lines[defect])
    emit_event("skip", step, **fields, why=why)
