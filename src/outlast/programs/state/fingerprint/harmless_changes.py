"""The differences between two fingerprints of a script that are harmless if the run's losses are reproduced.

They are a field that only one side has, with its default value; the same names in another order; data that has
moved; and a secret that only one side has, if that is the whole entry. A process with such differences adopts the run's
entries, so peers and stores see one fingerprint for the run.
"""

from collections.abc import Collection, Mapping
from typing import Any

from outlast.core.migrations.fingerprints import uncompared_entries
from outlast.core.run_dir.run_identity import NOTES, EntryNotes, is_allowed, numerics_version
from outlast.utils.messages.credentials import HIDDEN


def harmless_differences(
    stored: Mapping[str, Any], current: Mapping[str, Any], allow_change: Collection[str] = ()
) -> dict[str, list[Any]]:
    """Return the harmless differences as key -> [stored value, current value], with None for an absent entry.

    An entry in `allow_change` was changed on purpose, and so isn't among them.
    """
    if numerics_version(stored) != numerics_version(current):  # `differences` has its own rules for that
        return {}
    skipped = (NOTES, *uncompared_entries(stored, current))  # adopting such an entry would store its secret again
    return {
        key: [stored.get(key), current.get(key)]
        for key in {**current, **stored}
        if key not in skipped and stored.get(key) != current.get(key) and not is_allowed(key, allow_change)
        if _is_harmless(key, stored, current)
    }


def adopted(stored: Mapping[str, Any], current: Mapping[str, Any], keys: Collection[str]) -> dict[str, Any]:
    """Return the current fingerprint with the stored one's entries and notes for some keys."""
    entries = {key: value for key, value in current.items() if key not in keys}
    entries |= {key: stored[key] for key in keys if key in stored}
    if NOTES in stored and entries | {NOTES: stored[NOTES]} == stored:
        return entries | {NOTES: stored[NOTES]}
    notes = EntryNotes.of(current).without(keys) | EntryNotes.of(stored).only(keys)
    return entries | {NOTES: notes.to_json()}


def _is_harmless(key: str, stored: Mapping[str, Any], current: Mapping[str, Any]) -> bool:
    old = EntryNotes.of(stored)
    new = EntryNotes.of(current)
    if key in old.secret | new.secret and repr(HIDDEN) in (stored.get(key), current.get(key)):
        return True  # as when a host has no token, and needs none
    if (key in old.secret) != (key in new.secret):
        return False
    if old.loose.get(key, stored.get(key)) == new.loose.get(key, current.get(key)):
        return True
    return _is_new_default(key, stored, current) or _is_new_default(key, current, stored)


def _is_new_default(key: str, owner: Mapping[str, Any], other: Mapping[str, Any]) -> bool:
    """Return whether an entry is part of a field that has its default value, and that the other fingerprint lacks."""
    if key not in owner:
        return False
    defaults = EntryNotes.of(owner).defaults
    field = next((name for name in defaults if _is_within(key, name)), key if owner[key] == "None" else None)
    if field is None or ".param_groups." in key:  # a loss says nothing about an optimizer's option
        return False
    names = {*other, *EntryNotes.of(other).loose}
    if any(_is_within(name, field) or _is_within(field, name) for name in names):
        return False
    parent = field.rpartition(".")[0]
    # Otherwise the field's object is new itself, as a further adapter or stage is.
    return "." not in parent or any(_is_within(name, parent) for name in names)


def _is_within(name: str, prefix: str) -> bool:
    return name == prefix or name.startswith(f"{prefix}.")
