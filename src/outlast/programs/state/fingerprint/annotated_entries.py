"""Fingerprint entries together with their notes, which follow from comparing several views of the same settings."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Self

from outlast.core.run_dir.run_identity import EntryNotes
from outlast.programs.state.fingerprint.hyperparameters import View, loosely, unredacted, without_secrets
from outlast.utils.messages.credentials import remember_process


@dataclass
class AnnotatedEntries:
    """The entries of some settings.

    Attributes:
        entries: The entries, which have no secrets.
        notes: The notes on them.
    """

    entries: dict[str, str]
    notes: EntryNotes

    @classmethod
    def of(cls, make_entries: Callable[[View], dict[str, str]], loose_view: View = loosely) -> Self:
        """Return the annotated entries, given a function that makes them in any view."""
        remember_process()
        plain = make_entries(unredacted)  # first, so that each secret is known before any entry that contains it
        entries = make_entries(without_secrets)
        secret = frozenset(key for key in {*entries, *plain} if entries.get(key) != plain.get(key))
        loose = {key: value for key, value in make_entries(loose_view).items() if value != entries.get(key)}
        return cls(entries, EntryNotes(loose=loose, secret=secret))

    def add_defaults(self, names: Iterable[str]) -> None:
        """Note that some settings have their default values."""
        self.notes |= EntryNotes(defaults=frozenset(names).intersection(self.entries))

    def add_unselected(self, names: Iterable[str]) -> None:
        """Note that some settings exist, although their values have no entry."""
        self.notes |= EntryNotes(loose=dict.fromkeys(names, "not selected"))
