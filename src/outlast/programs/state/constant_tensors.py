"""Frozen parameters and non-persistent buffers, which checkpoints omit for as long as they don't change.

A tensor whose content differs from its initial content is stored after all. That depends only on the content, so all
groups agree on it, whenever they check and however often they were restarted.
"""

from collections.abc import Mapping

import xxhash
from torch import Tensor

from outlast.core.checkpoint.serialization import flatten
from outlast.core.gradients.numerics.tensor_hash import digest_inputs
from outlast.core.parallel import Ranks


def content_hash(t: Tensor, on_gpu: bool | None = None) -> str:
    """Return a hash of the dtype, the shape and this rank's values of a dense or sparse tensor.

    `on_gpu` selects the hash function that is fast on a GPU, or the one for a CPU. By default the tensor's device does,
    so pass it if the tensor may move between two hashes.
    """
    return content_hashes({"": t}, on_gpu)[""]


def content_hashes(tensors: Mapping[str, Tensor], on_gpu: bool | None = None) -> dict[str, str]:
    """Return `content_hash` of each tensor, with one wait for each GPU."""
    hashes = dict[str, xxhash.xxh3_128]()
    owners = list[str]()
    all_parts = list[Tensor]()
    for name, t in tensors.items():
        parts = dict[str, Tensor]()
        hashes[name] = xxhash.xxh3_128(f"{t.dtype} {tuple(t.shape)}".encode())
        try:
            flatten(t, "", parts)
        except Exception:  # a quantized or meta tensor can't be saved, which matters only if it changes
            hashes[name].update(f" {t._version}".encode())
            continue
        owners += [name] * len(parts)
        all_parts += parts.values()
    for name, content in zip(owners, digest_inputs(all_parts, hashed=on_gpu), strict=True):
        hashes[name].update(content)
    return {name: h.hexdigest() for name, h in hashes.items()}


class ConstantTensors:
    """Detects changes to supposedly constant tensors by hashing their content.

    Args:
        tensors: The frozen parameters and non-persistent buffers, with their initial values.

    Attributes:
        hashes: The hash of each one's initial content.
    """

    def __init__(self, tensors: Mapping[str, Tensor]) -> None:
        self._on_gpu = any(t.is_cuda for t in tensors.values()) or None  # a model that moves later is stored
        self.hashes = content_hashes(tensors, self._on_gpu)
        self._caches = set[str]()
        self._before_forward: dict[str, tuple[int, int]] | None = None

    def before_forward(self, buffers: Mapping[str, Tensor]) -> None:
        """Record the versions of the non-persistent buffers at the start of a step's microbatches."""
        self._before_forward = {name: version_of(t) for name, t in buffers.items()}

    def after_forward(self, buffers: Mapping[str, Tensor]) -> None:
        """Record which non-persistent buffers the step's forward passes changed.

        These are treated as caches, and never checkpointed.
        """
        before, self._before_forward = self._before_forward, None
        if before is not None:
            self._caches |= {name for name, t in buffers.items() if before.get(name) != version_of(t)}

    def is_cache(self, name: str) -> bool:
        """Return whether this process has seen a forward pass change the buffer."""
        return name in self._caches

    def changed_parameters(self, frozen: Mapping[str, Tensor], ranks: Ranks) -> dict[str, Tensor]:
        """Return the frozen parameters of which any rank's shard has changed. All ranks call this together.

        With a mesh, ranks may hold different parameters, so only this rank's shards count.
        """
        if not frozen:
            return {}
        local_names = [name for name, h in content_hashes(frozen, self._on_gpu).items() if h != self.hashes.get(name)]
        changed = {name for rank_names in _gather(local_names, ranks) for name in rank_names}
        return {name: p for name, p in frozen.items() if name in changed}

    def changed_buffers(self, buffers: Mapping[str, Tensor], ranks: Ranks) -> dict[str, Tensor]:
        """Return the non-persistent buffers that changed identically on all ranks, or with a mesh, on this one.

        All ranks call this together.
        """
        hashes = content_hashes({name: t for name, t in buffers.items() if name not in self._caches}, self._on_gpu)
        changed = agreed({name: h for name, h in hashes.items() if h != self.hashes.get(name)}, ranks)
        return {name: buffers[name] for name in changed}


def agreed(hashes: dict[str, str], ranks: Ranks) -> dict[str, str]:
    """Return the hashes that all ranks have, or with a mesh, this one. All ranks call this together."""
    gathered = _gather(hashes, ranks)
    return {name: h for name, h in hashes.items() if all(other.get(name) == h for other in gathered)}


def _gather[T](value: T, ranks: Ranks) -> list[T]:
    return [value] if ranks.layout else ranks.all(value)


def version_of(t: Tensor) -> tuple[int, int]:
    """Return what changes when a tensor is replaced or written in place, except through `.data`."""
    return id(t), 0 if t.is_inference() else t._version
