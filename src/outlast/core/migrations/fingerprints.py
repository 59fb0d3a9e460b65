"""The run fingerprints of earlier releases. Their keys are spelled out here, because those formats can't change."""

import re
from collections.abc import Mapping
from typing import Any

from outlast.utils.messages.credentials import is_secret, redact

_INITIAL_STATE = "the model and all else that was given, at the beginning"
_NOTES = "notes on the entries"
_METHOD = "fault_tolerance.semi_sync_method"
_CODEC = "fault_tolerance.codec"
_NUMERICS_WITH_OTHER_HASHES = ("0.1.0", "0.2.0")
_REDEFINED_HASHES = (
    _INITIAL_STATE,
    "the frozen parameters, at the beginning",
    "parameter groups",
    *("the model", "Given.the model, hashed", "the module", "Given.the module, hashed"),
    *("data", "the first batch", "Given.the first batch, hashed", "the last batch"),
)
"""The hashes of a script that those numerics computed differently, for example with the wrappers of its modules."""
_ENUM_MEMBER = re.compile(r"(^\[?|, )[A-Za-z_]\w*\.\w+(\]?$|, )")
"""Matches an entry such as `SchedulerType.LINEAR`, or a list that contains one."""


def with_common_entries(old: Mapping[str, Any], new: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return a script's older and newer fingerprint, completed so that the entries which both have can be compared."""
    old, new = dict(old), dict(new)
    if old.get("outlast") != "0.1.0":
        return old, new
    # Those numerics didn't record an optimizer's class, so only the absence of its options shows that it was replaced.
    for key in old:
        if ".param_groups." in key:
            new.setdefault(key, None)
    # Nor did they record the settings of semi-synchronous training. Such a run only omitted its initial state.
    if _INITIAL_STATE not in old:
        old.setdefault(_METHOD, new.get(_METHOD) or "semi-sync")
        old.setdefault(_CODEC, new.get(_CODEC, ""))
    return old, new


def uncompared_entries(*fingerprints: Mapping[str, Any]) -> list[str]:
    """Return the entries that differ between a script's fingerprints, and that an earlier release made differently."""
    keys = list[str]()
    versions = {each.get("outlast") for each in fingerprints if "units" in each}  # the built-in trainer has no "units"
    if len(versions) > 1 and not versions.isdisjoint(_NUMERICS_WITH_OTHER_HASHES):
        oldest = next(each for each in fingerprints if each.get("outlast") in _NUMERICS_WITH_OTHER_HASHES)
        keys += [key for key in _REDEFINED_HASHES if key in oldest]
    for key in sorted({key for each in fingerprints for key in _redacted_entries(each)}):
        if any(_has_earlier_form(key, each) for each in fingerprints):
            keys.append(key)
    return [key for key in keys if len({each.get(key) for each in fingerprints}) > 1]


def holds_secret(key: str, value: Any) -> bool:
    """Return whether an entry has a secret. Releases up to 0.5.0 stored all secrets, and 0.6.0 some of them."""
    if not isinstance(value, str) or not value.startswith(("'", '"', "[")):  # a script's values are `repr` strings
        return False
    return is_secret(key, value[1:-1]) or redact(value, keeps_words=True) != value


def _redacted_entries(fingerprint: Mapping[str, Any]) -> list[str]:
    return (fingerprint.get(_NOTES) or {}).get("secret", [])


def _has_earlier_form(key: str, fingerprint: Mapping[str, Any]) -> bool:
    """Return whether a fingerprint has an entry, which another one has redacted, as an earlier release made it."""
    if _NOTES not in fingerprint:  # as up to 0.5.0
        return True
    if key in _redacted_entries(fingerprint):
        return False
    # Redaction turns the member of an enum of strings into its value, whereas 0.6.0 stored its name.
    value = fingerprint.get(key)
    return holds_secret(key, value) or bool(_ENUM_MEMBER.search(str(value)))
