"""A warning about non-persistent buffers that hold training state, although they are treated as caches."""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager

from torch import nn

from outlast.state.constant_tensors import content_hash, version_of
from outlast.state.tensor_inventory import buffers

CHECK_EVERY = 32
"""All buffers are hashed around two of this many microbatches, to see writes through `.data`, which have no version."""
MAX_BYTES = 64 << 20
"""The size of the largest buffer that is hashed without a sign of a write."""


class ChangingCaches:
    """Warns about each non-persistent buffer whose values, but not its shape, two microbatches have changed.

    A cache is filled once, or grows. A queue, a running mean or a counter keeps changing.
    """

    def __init__(self, warn: Callable[[str], None]) -> None:
        self._warn, self._num_microbatches = warn, 0
        self._written, self._changes, self._reported = set[str](), Counter[str](), set[tuple[type, str]]()

    @contextmanager
    def watching(self, modules: Mapping[str, nn.Module]) -> Iterator[None]:
        """Context manager for one microbatch. `modules` must list every submodule that has buffers."""
        owners = {prefix: module for prefix, module in modules.items() if module._non_persistent_buffers_set}
        before, is_due = buffers(owners)[1], self._num_microbatches % CHECK_EVERY < 2
        self._num_microbatches += 1
        versions = {name: (version_of(t), t.shape) for name, t in before.items() if self._changes[name] < 2}
        hashes = {
            name: content_hash(t)
            for name, t in before.items()
            if name in versions and (name in self._written or (is_due and t.numel() * t.itemsize <= MAX_BYTES))
        }
        yield
        for name, t in buffers(owners)[1].items():
            if name not in versions or versions[name][1] != t.shape:
                continue
            is_changed = name in hashes and hashes[name] != content_hash(t)
            if is_changed or versions[name][0] != version_of(t):
                self._written.add(name)
            self._changes[name] += is_changed
            prefix, _, attribute = name.rpartition(".")
            if self._changes[name] == 2 and (kind := (type(owners[prefix]), attribute)) not in self._reported:
                self._reported.add(kind)
                self._warn(
                    f"warning: forward passes keep changing the non-persistent buffer {name}, which is treated as a "
                    "cache: each process has its own. If training depends on its earlier "
                    "values, register it with persistent=True"
                )
