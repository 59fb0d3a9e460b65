"""Compares a replay's events with the record, and decides what a difference means. Does no I/O."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from outlast.audit.numerics_versions import Versions, values_agree
from outlast.audit.records import Commit
from outlast.core.run_dir.run_identity import NUMERICS_KEY, differences
from outlast.tools.replay.record import CommitDetails

_LOSS_HASH_DIGITS = 4
_PLATFORM_KEYS = ("torch", "threads", "grain")
"""Entries of a fingerprint that describe the host rather than the experiment."""


@dataclass(frozen=True)
class Difference:
    """A value in which the replay of a step differs from the record.

    Attributes:
        step: The step.
        field: The field of its `commit` event, or `digest`.
        recorded: The value in the record.
        replayed: The value in the replay.
        microbatches: The microbatches whose losses differ, as far as those were recorded.
    """

    step: int
    field: str
    recorded: Any
    replayed: Any
    microbatches: tuple[int, ...] = ()


def compare_commits(
    recorded: tuple[Commit, CommitDetails], replayed: tuple[Commit, CommitDetails], arithmetic: tuple[int, int]
) -> Difference | None:
    """Return the first value in which two commits of a step differ, or None.

    Args:
        recorded: The run's commit.
        replayed: The replay's commit.
        arithmetic: Their arithmetic versions. If those differ, the last digits of the loss may.
    """
    (old, old_details) = recorded
    (new, new_details) = replayed
    pairs = [(name, getattr(old, name), getattr(new, name)) for name in ("lr", "tokens", "loss", "grad_norm")]
    pairs.append(("skipped", bool(old.skipped), bool(new.skipped)))
    hashes = ((name, getattr(old_details, name), getattr(new_details, name)) for name in ("data", "gradient"))
    pairs += [(name, a, b) for name, a, b in hashes if a]
    versions = Versions("", arithmetic[0]), Versions("", arithmetic[1])
    first = next((pair for pair in pairs if not values_agree(*pair, *versions)), None)
    losses = zip(_split(old_details.loss_hashes), _split(new_details.loss_hashes), strict=False)
    return first and Difference(old.step, *first, tuple(i for i, (a, b) in enumerate(losses) if a != b))


def _split(loss_hashes: str) -> Iterator[str]:
    return (loss_hashes[at : at + _LOSS_HASH_DIGITS] for at in range(0, len(loss_hashes), _LOSS_HASH_DIGITS))


def rounding_causes(
    recorded: Mapping[str, Any], replayed: Mapping[str, Any], platforms: Sequence[Mapping[str, Any]]
) -> list[str]:
    """Return the reasons why a replay may round differently than the run did.

    Args:
        recorded: The run's `trajectory`, `ranks`, `shares` and `nondeterminism`, and whether it had `several_groups`.
        replayed: The replay's `trajectory`, `ranks` and `platform`.
        platforms: The platforms of the groups that computed the step. They agreed, so it suffices to match one.
    """
    old = recorded["trajectory"]
    new = replayed["trajectory"]
    found = min((_platform_differences(each, replayed["platform"]) for each in platforms if each), key=len, default={})
    found |= {key: (old[key], new[key]) for key in _PLATFORM_KEYS if old.get(key, new.get(key)) != new.get(key)}
    if old.get(NUMERICS_KEY) != new.get(NUMERICS_KEY):
        found["outlast's numerics"] = old.get(NUMERICS_KEY), new.get(NUMERICS_KEY)
    if recorded["ranks"] != replayed["ranks"]:
        found["ranks per group"] = recorded["ranks"], replayed["ranks"]
    causes = [f"the run had {name} {then}, and the replay has {now}" for name, (then, now) in found.items()]
    if found.keys() == {"kernels"}:
        causes = ["this host's math library chooses other kernels than the run's did"]
    is_float = "float" in (old.get("training.accumulation"), old.get("accumulation"))
    if is_float and recorded["several_groups"] and not recorded["shares"]:
        causes.append("the run summed gradients as floats, whose rounding depends on how its groups shared the work")
    if any(each.get("deterministic") is False and each.get("device") != "cpu" for each in platforms):
        causes.append("the run allowed nondeterministic GPU kernels")
    elif recorded.get("nondeterminism"):
        causes.append(f"the run isn't reproducible: {recorded['nondeterminism']}")
    return causes


def _platform_differences(old: Mapping[str, Any], new: Mapping[str, Any]) -> dict[str, tuple[Any, Any]]:
    versions = old["versions"] if isinstance(old.get("versions"), dict) else {}
    then = {**old, **versions}
    now = {**new, **new["versions"]}
    names = ("processor", "threads", *(name for name in versions if name in now))
    found = {name: (then.get(name), now[name]) for name in names if then.get(name) != now[name]}
    if "threads" in found:
        found.pop("processor", None)  # a CPU's description includes the threads
    if not found and then.get("kernels") != now["kernels"]:
        found["kernels"] = then.get("kernels"), now["kernels"]
    return found


def changed_settings(recorded: Mapping[str, Any], replayed: Mapping[str, Any]) -> dict[str, list[Any]]:
    """Return the entries of two fingerprints that make them different experiments, as key -> [recorded, replayed]."""
    return {key: values for key, values in differences(recorded, replayed).items() if key not in _PLATFORM_KEYS}


def pattern_causes(difference: Difference, commit: Commit, is_first: bool, is_opaque: bool) -> list[str]:
    """Return the reasons to doubt that a difference comes from one faulty host, judging by where it appears.

    Args:
        difference: The first difference.
        commit: The recorded commit of its step.
        is_first: Whether no earlier step was reproduced.
        is_opaque: Whether the run has inputs that outlast can't compare, as a script's data.
    """
    wrong = set(difference.microbatches)
    if difference.field == "lr":
        return ["the program sets another learning rate, as it would if that depended on run.is_leader or the time"]
    if sum(bool(wrong & held) for held in commit.holders.values()) > 1:
        return ["microbatches of several groups differ, which points to other data or code rather than to one host"]
    if is_opaque and len(wrong) == commit.units > 1:
        return ["the loss of every microbatch differs, which points to other data or code"]
    has_witness = len(wrong) < commit.units and (len(wrong) <= 1 or len([*filter(None, commit.holders.values())]) > 1)
    if is_first and is_opaque and not has_witness:
        return ["the losses differ from the first replayed step on, which points to other data or code"]
    return []
