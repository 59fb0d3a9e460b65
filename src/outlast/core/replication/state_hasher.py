"""Hashes a group's state, in total and by tensor, so that an error can name a tensor that has diverged."""

import time
from collections.abc import Callable, Mapping
from itertools import chain

import torch
from torch import Tensor

from outlast.core.checkpoint.state_dict import fast_digest
from outlast.core.events import seconds_since
from outlast.core.parallel import Ranks
from outlast.core.replication.protocol.state_machine import StepStateMachine

_MODULUS = 65521
"""Reduces a sum of hashes to four hexadecimal digits. It is a prime, so that equal terms lose no bits."""


class StateHasher:
    """Hashes the state that all groups share. All ranks call its methods together.

    Args:
        ranks: The ranks of this group.
        tensors: Returns this rank's part of that state.
        protocol: Receives the hashes of single tensors.

    Attributes:
        duration_s: How long the last call of `hash_state` took.
    """

    def __init__(self, ranks: Ranks, tensors: Callable[[], Mapping[str, Tensor]], protocol: StepStateMachine) -> None:
        self._ranks = ranks
        self._tensors = tensors
        self._protocol = protocol
        self._names: list[str] = []
        """The tensors of all ranks whose hashes are summed. Pipeline stages differ in them."""
        self.duration_s = 0.0

    def hash_state(self) -> str:
        """Return a hash of the state, and give the protocol that of each tensor."""
        by_tensor = dict[str, str]()
        began_at = time.perf_counter()
        state_hash = fast_digest(self._tensors(), self._ranks, by_tensor)
        self.duration_s = seconds_since(began_at)
        self.publish(by_tensor)
        return state_hash

    def publish(self, by_tensor: Mapping[str, str]) -> None:
        """Sum the ranks' hashes of each tensor, and pass the result to the protocol."""
        if not self._protocol.rules.reproducible:
            return
        sums = {name: 1 + int(text, 16) for name, text in by_tensor.items()}  # 0 stands for a missing tensor
        if self._ranks.size > 1:
            sums = self._sum_over_ranks(sums)
        self._protocol.record_tensor_hashes({name: f"{total % _MODULUS:04x}" for name, total in sums.items()})

    def _sum_over_ranks(self, hashes: Mapping[str, int]) -> dict[str, int]:
        """Return each tensor's sum. The ranks exchange the names only if one of them has a new name."""
        while True:
            own = [not hashes.keys() <= set(self._names), *(hashes.get(name, 0) for name in self._names)]
            totals = torch.tensor(own, dtype=torch.int64, device="cpu")
            self._ranks.sum_(totals)
            has_new_names, *sums = totals.tolist()
            if not has_new_names:
                return {name: total for name, total in zip(self._names, sums, strict=True) if total}
            names_by_rank = self._ranks.all([*hashes, *self._tensors()])
            self._names = sorted(set(chain.from_iterable(names_by_rank)))
