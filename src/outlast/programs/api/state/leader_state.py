"""The part of a framework's state that may differ after a step, and of which the leader's version counts."""

import json
from collections.abc import Mapping
from typing import Any, Protocol

from torch import Tensor

from outlast.core.checkpoint.serialization import flatten, unflatten

MAX_BYTES = 32 << 10
"""The size limit of the text, which goes through the lighthouse in every step."""


class LeaderOwned(Protocol):
    """Reads and writes some plain values of stateful objects that have `compared = False`."""

    def export(self) -> dict[str, Any] | None:
        """Return the values with which a step has ended, or None if there is nothing to send."""
        ...

    def adopt(self, values: Mapping[str, Any]) -> None:
        """Replace this process's values with the leader's."""
        ...


class LeaderState:
    """Carries the leader's values to its followers, between a synchronous commit and the next step.

    Attributes:
        source: The values, if the front end has any.
        text: What this group adds to its quorum requests, or an empty string.
    """

    def __init__(self) -> None:
        self.source: LeaderOwned | None = None
        self.text = ""
        self._is_awaited = False

    def commit(self, is_leader: bool, has_peers: bool) -> None:
        """Encode the leader's values. If they can't be sent, the followers keep their own until a later step."""
        self._is_awaited = not is_leader
        self.text = ""
        if is_leader and has_peers and self.source and (values := self.source.export()):
            tensors = dict[str, Tensor]()
            text = json.dumps(flatten(values, "", tensors))
            self.text = "" if tensors or len(text) > MAX_BYTES else text

    def receive(self, text: str) -> bool:
        """Adopt the leader's values if this follower still has the state of their commit. Return whether it has."""
        if not (self._is_awaited and self.source):
            return False
        self._is_awaited = False
        self.source.adopt(unflatten(json.loads(text), {}))
        return True

    def open_step(self) -> None:
        """Note that a step begins, whose changes a repeated quorum must not revert."""
        self._is_awaited = False

    def on_load(self) -> None:
        """Note that this process has loaded the state of another step."""
        self._is_awaited = False
        self.text = ""
