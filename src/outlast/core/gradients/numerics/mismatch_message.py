"""Parts of the error messages for states that should be identical but differ. Imports no torch."""

from collections.abc import Iterable, Mapping

from outlast.core.run_dir.run_identity import FROZEN, INITIAL_STATE, describe_differences, display_name

ALL_REDUCE_PROBE = "all-reduce probe"
IMPURE_UPDATE_MESSAGE = (
    "the same gradient led to a different state in this group than in its peers: the update must be a pure function "
    "of the gradient, the step and the saved state"
)


def difference_suffix(local: Mapping[str, str], remote: Mapping[str, str]) -> str:
    """Return an error message suffix naming a value that differs between this process and a peer, or ""."""
    are_known = local and remote  # a group that has trained alone, or has just healed, reports none
    return f" ({describe_difference(local, remote)})" if are_known and local != remote else ""


def describe_difference(local: Mapping[str, str], remote: Mapping[str, str]) -> str:
    """Describe the first value on which two mappings differ. A setting comes before the probe that it may change."""
    keys = sorted({*local, *remote}, key=lambda k: (k == ALL_REDUCE_PROBE, k == "numerics probe", k))
    key = next(k for k in keys if local.get(k) != remote.get(k))
    if key in (INITIAL_STATE, FROZEN):
        found = describe_differences({key: [local.get(key), remote.get(key)]})
        return f"this group has {found}; load the same files, and call torch.manual_seed before building the model"
    if key == ALL_REDUCE_PROBE:
        return "NCCL adds in another order here than there, probably because the GPUs are linked differently"
    return f"{display_name(key)} is {local.get(key, 'not set')} here and {remote.get(key, 'not set')} there"


def differing_tensor(hashes: Iterable[tuple[str, str, str]]) -> str:
    """Return a message suffix that names the first value whose two hashes differ, given (name, hash, hash), or ""."""
    return next((f" ({name} differs)" for name, local, remote in hashes if local != remote), "")
