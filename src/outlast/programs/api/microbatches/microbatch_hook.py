"""The interface of features that turn a microbatch's side effects into a part of the update."""

from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Any, Protocol


class MicrobatchHook(Protocol):
    """Records what a microbatch changes, and applies the records of a step on every group, in microbatch order.

    Attributes:
        key: The name under which a record travels with the microbatch's side values.
    """

    key: str

    def recording(self, record: dict[str, Any], slot: int) -> AbstractContextManager[Any]:
        """Return a context manager for one computation of the step's microbatch number `slot`, counted from 0.

        It must leave the training state as it was, even while it is open, because peers may be copying that state. By
        its exit, `record` holds the plain values and tensors that `apply` needs. The record may be discarded.
        """
        ...

    def apply(self, records: Sequence[Mapping[str, Any]]) -> None:
        """Apply the records of all microbatches of a step. A record may be empty."""
        ...
