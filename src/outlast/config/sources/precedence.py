"""Decides which value wins if a setting has several. Imports no torch.

Each source of settings offers `Candidate`s, and every entry point passes them to `decide`. The candidate with the
highest `Origin` wins, and of several with that origin, the last. The functions below `decide` have the few rules by
which one setting affects another.

A script's arguments are known only once it runs. Its rank then calls `decide` again, with those arguments and the
launcher's winners.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from enum import IntEnum, auto
from typing import Any

from outlast.config.store_urls import is_same_location


class Origin(IntEnum):
    """Where a value comes from. Each origin overrides the earlier ones."""

    DEFAULT = auto()
    """The setting's own default, or one that follows from another option."""
    TRAINER = auto()
    """A value of a framework's trainer that serves as a default, such as `save_steps`."""
    STORED = auto()
    """The run that is resumed. It has stored all settings, so nobody may have chosen this one."""
    BUCKET = auto()
    """What the run's first site has left in the `--bucket`."""
    FILE = auto()
    """The file that `--config` names."""
    ENVIRONMENT = auto()
    """`REPLICA_GROUP_ID`."""
    TORCHTITAN = auto()
    """torchtitan's `fault_tolerance` section and flags, and its `dump_folder`."""
    FLAG = auto()
    """The command line."""
    SCRIPT = auto()
    """An argument of `outlast.run` or `survive`."""
    LAUNCHER = auto()
    """What a launch has to control, such as the run directory and each group's id."""

    @property
    def is_explicit(self) -> bool:
        """Whether a value of this origin is known to have been chosen."""
        return self > Origin.STORED


@dataclass(frozen=True)
class Candidate:
    """A value that one source gives a setting.

    Attributes:
        key: The setting, as `section.key`, or an option of the launcher, such as `groups`.
        value: The value, which has the setting's type.
        origin: The kind of source.
        spelling: What the user wrote, if that has another name than the setting, such as `exact=False`.
        extends: Whether the value is a tuple that is added to the winner's, and so doesn't compete with it.
    """

    key: str
    value: Any
    origin: Origin
    spelling: str = ""
    extends: bool = False


@dataclass(frozen=True)
class Decision:
    """The result of `decide`.

    Attributes:
        winners: The winner for each key that had a candidate. The other settings keep their own defaults.
        overridden: The explicit candidates that have lost to another value. Report them with
            `config.sources.conflicts`.
    """

    winners: Mapping[str, Candidate]
    overridden: tuple[Candidate, ...] = ()

    @property
    def values(self) -> dict[str, Any]:
        """The value of each winner."""
        return {key: winner.value for key, winner in self.winners.items()}

    @property
    def explicit_values(self) -> dict[str, Any]:
        """The value of each winner that was chosen."""
        return {key: winner.value for key, winner in self.winners.items() if winner.origin.is_explicit}

    @property
    def origins(self) -> dict[str, Origin]:
        """The origin of each winner."""
        return {key: winner.origin for key, winner in self.winners.items()}

    def get(self, key: str, default: Any = None) -> Any:
        """Return a setting's value, or `default` if it had no candidate."""
        return self.winners[key].value if key in self.winners else default

    def origin(self, key: str) -> Origin:
        """Return where a setting's value comes from."""
        return self.winners[key].origin if key in self.winners else Origin.DEFAULT

    def is_explicit(self, key: str) -> bool:
        """Return whether a setting's value was chosen, even if it equals the default."""
        return self.origin(key).is_explicit


def decide(candidates: Iterable[Candidate]) -> Decision:
    """Choose one value for each setting."""
    offered = list(candidates)
    given = _rank(offered)
    return _rank([*_implied_by_options(given), *_implied_by_bucket(given), *offered])


def _rank(candidates: list[Candidate]) -> Decision:
    """Return the decision that follows from the candidates' origins alone."""
    winners = dict[str, Candidate]()
    competing = sorted((each for each in candidates if not each.extends), key=lambda each: each.origin)
    for candidate in competing:
        winners[candidate.key] = candidate
    overridden = tuple(each for each in competing if _is_conflict(each, winners[each.key]))
    for candidate in (each for each in candidates if each.extends):
        earlier = winners[candidate.key].value if candidate.key in winners else ()
        winners[candidate.key] = replace(candidate, value=(*earlier, *candidate.value))
    return Decision(winners, overridden)


def _is_conflict(candidate: Candidate, winner: Candidate) -> bool:
    """Return whether a chosen value has lost to another one. Repeating a flag is the usual way to replace it."""
    is_repeated = (candidate.origin, candidate.spelling) == (winner.origin, winner.spelling)
    if is_repeated or not candidate.origin.is_explicit:
        return False
    if candidate.key == "checkpoint.store":
        return not is_same_location(candidate.value, winner.value)
    return candidate.value != winner.value


def _implied_by_options(given: Decision) -> Iterator[Candidate]:
    """Yield the values that follow from `--data-parallel`, `--training.deterministic` and a public address."""
    if given.get("fault_tolerance.public_address"):
        yield Candidate("fault_tolerance.detection", "wan", Origin.DEFAULT)
    if given.get("data_parallel"):
        yield Candidate("training.accumulation", "float", Origin.DEFAULT)
    # Only the flag counts, because the same setting in a file may be a default that was written there.
    if given.get("training.deterministic") and given.origin("training.deterministic") is Origin.FLAG:
        yield Candidate("training.require_deterministic", True, Origin.FLAG)


def _implied_by_bucket(given: Decision) -> Iterator[Candidate]:
    """Yield the values that follow from `--bucket`.

    `outlast config --print` writes the usual defaults into a file, so the option replaces those there too.
    """
    if not (bucket := given.get("bucket")):
        return
    yield Candidate("fault_tolerance.bucket", bucket, given.origin("bucket"), f"--bucket {bucket}")
    store = bucket if given.get("checkpoint.enable", True) else ""
    for key, usual, value in (("fault_tolerance.detection", "lan", "wan"), ("checkpoint.store", "", store)):
        is_written_default = given.origin(key) is Origin.FILE and given.get(key) == usual
        yield Candidate(key, value, Origin.FLAG if is_written_default else Origin.DEFAULT)
