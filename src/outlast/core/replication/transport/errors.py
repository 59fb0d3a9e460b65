"""The error that every transport between replica groups raises."""

from collections.abc import Mapping


class TransportError(Exception):
    """Communication between groups failed.

    Attributes:
        unreachable: Each peer that this rank couldn't connect to, or whose host has stopped responding -> what has
            happened at which address. A peer that is merely paused isn't among them. A bucket has the name "bucket".
    """

    def __init__(self, reason: str, unreachable: Mapping[str, str] = {}) -> None:
        super().__init__(reason)
        self.unreachable = unreachable
