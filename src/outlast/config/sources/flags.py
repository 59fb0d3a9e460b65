"""Reads settings from `--section.key=value` flags. Imports no torch."""

import re
import typing
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

from outlast.config.sources.setting_types import (
    IGNORED,
    Types,
    closest_name,
    describe_type,
    parse_list,
    parse_value,
    parse_words,
    suggestion,
)
from outlast.errors import ConfigError


class UnknownArgumentError(ConfigError):
    """A command-line argument is neither an option nor a setting.

    Attributes:
        argument: The argument as it was typed, without a flag's value.
        closest: The name of the most similar setting, or "" if there is none.
    """

    def __init__(self, message: str, argument: str = "", closest: str = "") -> None:
        super().__init__(message)
        self.argument = argument
        self.closest = closest


@dataclass(frozen=True)
class Flag:
    """A flag whose type isn't known yet.

    Attributes:
        typed: The flag as it was typed, without its value. Empty for the words that precede the first flag.
        words: The text after its `=`, and the arguments up to the next flag.
    """

    typed: str
    words: tuple[str, ...] = ()

    @property
    def name(self) -> str:
        """The name, with underscores for dashes."""
        return self.typed.removeprefix("--").replace("-", "_")

    def key(self, types: Types) -> str | None:
        """Return the setting that the flag sets, or None if it is unknown. `--x.no-enable` sets `x.enable`."""
        if self.name in types:
            return self.name
        positive = re.sub(r"(^|\.)no_(?=[^.]+$)", r"\1", self.name)
        return positive if types.get(positive) in (bool, IGNORED) else None

    def read(self, types: Types) -> tuple[str, Any]:
        """Return the key and the value of the flag's setting.

        Raises:
            ConfigError: The flag is unknown, or its value has the wrong type.
        """
        if not self.typed:
            raise _unexpected(self.words[0])
        if (key := self.key(types)) is None:
            message = f"unknown setting --{self.name}{suggestion(self.name, list(types), '--')}"
            raise UnknownArgumentError(message, self.typed, closest_name(self.name, list(types)))
        kind = types[key]
        if len(self.words) > 1 and typing.get_origin(kind) is not tuple:
            raise _unexpected(self.words[1])
        if kind is bool:
            is_on = self._parse(bool) if any(self.words) else True
            return key, is_on if key == self.name else not is_on
        return key, None if kind is IGNORED else self._parse(kind)

    def _parse(self, kind: Any) -> Any:
        if not self.words:
            raise ConfigError(f"{self.typed}: a value is missing; write {self.typed}=VALUE")
        try:
            if typing.get_origin(kind) is tuple:
                return parse_words([*parse_list(self.words[0]), *self.words[1:]], kind)
            return parse_value(self.words[0], kind)
        except ValueError:
            expected = "true or false" if kind is bool else describe_type(kind)
            raise ConfigError(f"{self.typed}={self.words[0]}: expected {expected}") from None


def split_flags(args: Sequence[str]) -> tuple[Flag, ...]:
    """Group a command's arguments into flags."""
    flags = list[Flag]()
    for arg in args:
        if arg.startswith("--") or arg == "-h":
            typed, equals, text = arg.partition("=")
            flags.append(Flag(typed, (text,) if equals else ()))
        elif flags:
            flags[-1] = replace(flags[-1], words=(*flags[-1].words, arg))
        else:
            flags.append(Flag("", (arg,)))
    return tuple(flags)


def _unexpected(word: str) -> UnknownArgumentError:
    expected = f"--config {word}" if word.endswith(".toml") else "settings as --section.key=value"
    return UnknownArgumentError(f"unexpected argument {word!r}; pass {expected}", word)
