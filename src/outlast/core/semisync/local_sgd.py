"""LocalSGD: the outer weights are the mean of the groups' weights (arXiv 1805.09767)."""

from collections.abc import Mapping

from torch import Tensor

from outlast.core.semisync.method import Method


class LocalSGD(Method):
    """LocalSGD's outer optimizer, which replaces the shared weights by the mean of the groups' weights."""

    def move(self, outer: Tensor, gradient: Tensor, state: Mapping[str, Tensor]) -> None:
        """Set the outer weights to the mean of the groups' weights."""
        outer.sub_(gradient)
