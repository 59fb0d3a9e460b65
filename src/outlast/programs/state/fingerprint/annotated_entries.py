"""Fingerprint entries together with their notes, which follow from comparing several views of the same settings."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Self

from outlast.core.run_dir.run_identity import EntryNotes
from outlast.programs.state.fingerprint.hyperparameters import View, loosely, with_secrets, without_secrets
from outlast.utils.messages.credentials import remember_process


@dataclass
class AnnotatedEntries:
    """The entries of some settings.

    Attributes:
        entries: The entries, which have no secrets.
        notes: The notes on them.
        with_secrets: What releases up to 0.5.0 stored in place of the entries in `notes.secret`, or None for nothing.
    """

    entries: dict[str, str]
    notes: EntryNotes
    with_secrets: dict[str, str | None]

    @classmethod
    def of(cls, make_entries: Callable[[View], dict[str, str]], loose_view: View = loosely) -> Self:
        """Return the annotated entries, given a function that makes them in any view."""
        remember_process()
        earlier = make_entries(with_secrets)  # first, so that each secret is known before any entry that contains it
        entries = make_entries(without_secrets)
        secret = {key: earlier.get(key) for key in {*entries, *earlier} if entries.get(key) != earlier.get(key)}
        loose = {key: value for key, value in make_entries(loose_view).items() if value != entries.get(key)}
        return cls(entries, EntryNotes(loose=loose, secret=frozenset(secret)), secret)

    def add_defaults(self, names: Iterable[str]) -> None:
        """Note that some settings have their default values."""
        self.notes |= EntryNotes(defaults=frozenset(names).intersection(self.entries))

    def add_unselected(self, names: Iterable[str]) -> None:
        """Note that some settings exist, although their values have no entry."""
        self.notes |= EntryNotes(loose=dict.fromkeys(names, "not selected"))
