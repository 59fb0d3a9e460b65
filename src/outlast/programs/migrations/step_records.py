"""The recorded steps of a run that release 0.7.0 has begun.

For an unchanged loop, it joined the records of all ranks, and had no inputs. For a trainer and for `outlast.run`, it
recorded only one step's losses.
"""

from collections.abc import Mapping, Sequence
from typing import Any


def with_records_by_rank(entry: dict[str, Any], num_ranks: int) -> dict[str, Any]:
    """Return a checkpoint's entry of `next_losses.json` in the format of `loops/verification.py`."""
    if "losses" in entry:
        return {"records": [_from_losses(entry)]}
    if "steps" not in entry:
        return entry
    records = [{"ranks": _split(step, num_ranks), "platform": entry["platform"]} for step in entry["steps"]]
    return {"records": records}


def _from_losses(entry: Mapping[str, Any]) -> dict[str, Any]:
    """Return the record of a trainer or of `outlast.run`. Only a semi-synchronous probe still has that batch's hash."""
    has_batch = "is_extra" in entry and entry["batch"] is not None
    data = [str(entry["batch"])] if has_batch else []
    kernels, is_compiled = entry["kernels"]
    return {
        "ranks": [{"data": data, "losses": entry["losses"], "epsilon": entry.get("epsilon", 0.0)}],
        "platform": f"{kernels}:{is_compiled}",
        "conditions": {
            key: entry[key] for key in ("rollbacks", "is_extra", "has_own_weights", "ranks") if key in entry
        },
    }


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
