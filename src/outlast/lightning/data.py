"""The training loader's batches by epoch and index. Uses private names of Lightning."""

import copy
from typing import Any

from lightning_utilities.core.apply_func import apply_to_collection
from torch import Tensor
from torch.utils.data import DataLoader

import outlast
from outlast.errors import ConfigError
from outlast.lightning.custom_iteration import check_iteration


class TrainingData:
    """Provides random access, by epoch and index, to the batches of Lightning's training DataLoader.

    Args:
        loop: Lightning's fit loop, after `setup_data`.
        seed: The seed of the sample order and of random augmentation.

    Raises:
        ConfigError: The batches can't be read by index.
    """

    def __init__(self, loop: Any, seed: int) -> None:
        self._trainer, self._seed, combined = loop.trainer, seed, loop._combined_loader
        if len(combined.flattened) != 1:
            raise ConfigError(
                f"the module has {len(combined.flattened)} training loaders: expected one; combine their datasets "
                "into one DataLoader"
            )
        self._structure, (loader,) = combined._spec, combined.flattened
        if not isinstance(loader, DataLoader) and hasattr(loader, "__getitem__") and hasattr(loader, "__len__"):
            loader = DataLoader(loader, batch_size=None, collate_fn=copy_batch)  # its items are batches
        self.loader = loader
        self.batches = outlast.batches(loader, seed=seed)
        check_iteration(loader)
        self.batches.refresh()

    @property
    def length(self) -> int:
        """The number of batches that this epoch trains on."""
        return min(len(self.batches), self._trainer.fit_loop.max_batches)

    def refresh(self) -> None:
        """Make later batches reflect the changes that hooks have made to the dataset or the sampler."""
        if len(self.loader) != len(self.batches):
            self.batches.close()
            self.batches = outlast.batches(self.loader, seed=self._seed)
        self.batches.refresh()

    def load(self, epoch: int, index: int) -> Any:
        """Return the batch at an epoch and index, in the structure that Lightning's data fetcher yields."""
        return self._structure.unflatten([self.batches[epoch * len(self.batches) + index]])

    def transfer(self, batch: Any) -> Any:
        """Move a batch to the device, through the module's hooks."""
        batch = self._trainer.precision_plugin.convert_input(batch)
        batch = self._trainer.lightning_module._on_before_batch_transfer(batch, dataloader_idx=0)
        return self._trainer.strategy.batch_to_device(batch, dataloader_idx=0)


def _leaves(batch: Any) -> list[Any]:
    if isinstance(batch, dict | list | tuple):
        return [leaf for part in (batch.values() if isinstance(batch, dict) else batch) for leaf in _leaves(part)]
    return [batch]


def copy_batch(batch: Any) -> Any:
    """Return a copy of a batch that `training_step` may change in place."""
    leaves = _leaves(batch)
    if all(isinstance(leaf, Tensor | int | float | str | None) for leaf in leaves):
        return apply_to_collection(batch, Tensor, lambda t: t.detach().clone().requires_grad_(t.requires_grad))
    try:
        return copy.deepcopy(batch)
    except (TypeError, RuntimeError):
        return batch


def batch_signature(batch: Any) -> list[Any]:
    """Return a value that changes when a hook replaces or writes to a tensor of a batch."""
    leaves = [part for leaf in _leaves(batch) for part in (leaf, *getattr(leaf, "__dict__", {}).values())]
    return [(id(t), 0 if t.is_inference() else t._version) for t in leaves if isinstance(t, Tensor)]
