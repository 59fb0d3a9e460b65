"""The recorded steps of a run that release 0.7.0 has begun. It joined the records of all ranks, and had no inputs."""

from collections.abc import Mapping, Sequence
from typing import Any


def with_records_by_rank(entry: dict[str, Any], num_ranks: int) -> dict[str, Any]:
    """Return a checkpoint's entry of `next_losses.json` in the format of `loops/verification.py`."""
    if "steps" not in entry:
        return entry
    records = [{"ranks": _split(step, num_ranks), "platform": entry["platform"]} for step in entry["steps"]]
    return {"records": records}


def _split(step: Mapping[str, Any], num_ranks: int) -> list[dict[str, Any]]:
    """Return each rank's losses and rates. The hash of the weights covers all ranks, so only a single one keeps it."""
    return [
        {
            "losses": _share(step["losses"], rank, num_ranks),
            "rates": _share(step["rates"], rank, num_ranks),
            "weights": step["weights"] if num_ranks == 1 else "",
            "epsilon": step["epsilon"],
        }
        for rank in range(num_ranks)
    ]


def _share(values: Sequence[Any], rank: int, num_ranks: int) -> Sequence[Any]:
    size, remainder = divmod(len(values), num_ranks)
    return [] if remainder else values[rank * size : (rank + 1) * size]
