"""Compares the recorded optimizer steps of a port with those of the script without outlast."""

import json
import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np
from numpy.linalg import norm
from safetensors import safe_open

from outlast.tools.rehearse.request import RehearsalRequest
from outlast.tools.rehearse.verdict import Verdict

TOLERANCE = 0.02
"""The relative difference that is taken for rounding, which may be that of bfloat16."""
_SEVERAL = "if a second training follows, give the first at least three epochs in both scripts"
Record = Mapping[str, Any]


def read_records(request: RehearsalRequest) -> list[Record]:
    """Return the values and tensors of each optimizer step that a launch has recorded."""
    records = list[Record]()
    while (path := request.record_file(len(records) + 1)).exists():
        with safe_open(path, "numpy") as file:
            records.append(json.loads(file.metadata()["values"]) | {key: file.get_tensor(key) for key in file.keys()})  # noqa: SIM118
    return records


def compare_steps(original: Sequence[Record], port: Sequence[Record], failure: str) -> Verdict:
    """Return whether a port makes the original's optimizer steps, up to rounding. `failure` is why one ended early."""
    earlier = dict[tuple[str, int], Any]()
    for step, (old, new) in enumerate(zip(original, port, strict=False), 1):
        for name, text in _unequal(old["settings"], new["settings"], 1e-6):
            return Verdict("different", step, (name,), text)
        for name, text in _differing_tensors(old, new, earlier):
            untied = [cause for cause, value in old["ties"].items() if value != new["ties"][cause]]
            if untied:
                text += f". But the scripts also differ in {' and in '.join(untied)}, which may explain it"
            return Verdict("inconclusive" if untied else "different", step, (name,), text)
    if not port or len(original) != len(port):
        counts = f"The port made {len(port)} steps of a torch.optim optimizer, and the original {len(original)}"
        return Verdict("inconclusive", len(port), reason=f"{counts}: {failure or _SEVERAL}")
    num_ranks = original[0]["ddp_ranks"]
    how = (
        f"the original under DDP on {num_ranks} ranks, without dropout"
        if num_ranks > 1
        else "each script in one process"
    )
    reason = f"{len(port)} optimizer steps match, with {how}"
    return Verdict("identical", len(port), reason=f"{reason}. Other state, such as an EMA, isn't compared")


def _unequal(old: Mapping[str, float], new: Mapping[str, float], tolerance: float) -> Iterator[tuple[str, str]]:
    for name in old:
        if name in new and not math.isclose(old[name], new[name], rel_tol=tolerance):
            yield name, f"The port has {new[name]:.4g} for {name}, and the original {old[name]:.4g}"


def _differing_tensors(old: Record, new: Record, earlier: dict[tuple[str, int], Any]) -> Iterator[tuple[str, str]]:
    """Yield the name of each gradient or weight that differs in a step, and a sentence that says how.

    `earlier` keeps each parameter's initial value, and the elements whose gradients have always agreed. Only those are
    compared as weights, because Adam makes a full step from a gradient that is nothing but rounding.
    """
    ours, theirs = ([each[f"gradient/{i}"] for i in range(len(each["names"]))] for each in (new, old))
    if [*map(len, ours)] != [*map(len, theirs)]:
        yield "the trained parameters", "The port's optimizer has other parameters than the original's"
        return
    yield from _unequal(old["norms"], new["norms"], TOLERANCE)
    floor = 0.01 * max(map(norm, theirs), default=0)
    for i, (name, found, expected) in enumerate(zip(old["names"], ours, theirs, strict=True)):
        error = norm(found - expected)
        size = max(norm(expected), floor)
        if not error <= TOLERANCE * size:  # also if it is NaN
            ratio = f"{norm(found) / norm(expected):.3g} times" if expected.any() else "not zero like"
            yield (
                f"{name}.grad",
                f"The port's {name}.grad is off by {error / size:.0%}. Its norm is {ratio} the original's",
            )
        initial, agree = earlier.setdefault((name, len(found)), (old[f"before/{i}"], np.ones(len(found), bool)))
        agree &= np.isclose(found, expected, rtol=1e-3, atol=0)
        weight = old[f"weight/{i}"][agree]
        error = norm(new[f"weight/{i}"][agree] - weight)
        moved = norm(weight - initial[agree])
        if error > TOLERANCE * moved + 4 * old["epsilon"] * norm(weight):
            yield name, f"The port's {name} is {error:.3g} from the original's, which has moved by {moved:.3g}"
