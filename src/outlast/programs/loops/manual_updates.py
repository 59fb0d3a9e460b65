"""Detects that a script updates its weights without `torch.optim`: they change between two of its backward passes.

A loop that only needs gradients, as for saliency maps or adversarial examples, changes no weight.
"""

import sys
import weakref
from collections import Counter
from collections.abc import Collection, Hashable, Sequence

from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.weak import WeakIdKeyDictionary

from outlast.programs.loops.backward_passes import is_capturing, leaves_of

MAX_ACCUMULATED = 128
"""After this many backward passes without its step, an optimizer isn't taken to be what changes its parameters. Until
then, a change may be that of a constraint, such as an embedding's `max_norm`."""


class ManualUpdates:
    """Compares the weights between the backward passes at one place in a script: the first, second, fourth and so on.

    Attributes:
        optimizers: The script's optimizers.
    """

    def __init__(self) -> None:
        self.optimizers = weakref.WeakSet[Optimizer]()
        self._counts = Counter[Hashable]()
        self._hashes = dict[Hashable, WeakIdKeyDictionary]()

    def clear(self) -> None:
        """Forget the passes so far, because something else has updated the weights since."""
        self._counts.clear()
        self._hashes.clear()

    def changed_weights(self, place: Hashable, roots: Sequence[Tensor]) -> list[Tensor]:
        """Note a backward pass, and return those of its weights that are seen to have changed."""
        self._counts[place] += 1
        count = self._counts[place]
        if count.bit_count() != 1 or is_capturing():
            return []
        weights = self._weights_among(leaves_of(roots), includes_optimized=count >= MAX_ACCUMULATED)
        earlier = self._hashes.get(place, {})
        self._hashes[place] = hashes = _hashes_of(weights)
        return [weight for weight, each in hashes.items() if earlier.get(weight, each) != each]

    def _weights_among(self, leaves: Collection[Tensor], includes_optimized: bool) -> list[Tensor]:
        parameters = [leaf for leaf in leaves if isinstance(leaf, nn.Parameter)]
        # In a script that uses `torch.nn` or `torch.optim`, any other leaf is an input, such as a perturbation.
        weights = parameters if parameters or self.optimizers else leaves
        groups = [group for optimizer in self.optimizers for group in optimizer.param_groups]
        optimized = {id(p) for group in groups for p in group["params"]}
        return [each for each in weights if includes_optimized or id(each) not in optimized]


def _hashes_of(weights: Collection[Tensor]) -> WeakIdKeyDictionary:
    """Return a hash of each weight. Its version wouldn't do, because an update through `.data` doesn't count there."""
    hashes = WeakIdKeyDictionary()
    if weights:  # most scripts have none, and needn't load this code
        from outlast.programs.state.tracking.snapshot import array_hash, is_readable

        for weight in weights:
            if is_readable(weight):  # FSDP2 may have freed its memory, which it can't do once NumPy has seen that
                hashes[weight] = array_hash(weight.detach().clone(), sys.maxsize)
    return hashes
