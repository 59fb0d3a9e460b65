"""The error that every transport between replica groups raises."""

from collections.abc import Mapping


class TransportError(Exception):
    """Communication between groups failed.

    Attributes:
        unanswered: The number of peers that stopped responding.
        unreachable: Each peer that this rank couldn't connect to -> what has happened at which address.
    """

    def __init__(self, reason: str, unanswered: int = 0, unreachable: Mapping[str, str] = {}) -> None:
        super().__init__(reason)
        self.unanswered = unanswered
        self.unreachable = unreachable
