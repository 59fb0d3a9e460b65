"""Observes which attributes of the callbacks a batch reads.

Callbacks often count or time the batches, some only in the main process. That is harmless if no batch reads the result.
"""

from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Any

from outlast.frameworks.mixins import mix_in, original_class, remove_mixin
from outlast.programs.state.tracking.objects import attributes


class _NotingReads:
    """A mixin that collects the names of the attributes that are looked up."""

    _outlast_reads: set[str]

    def __getattribute__(self, name: str) -> Any:
        attributes(self).setdefault("_outlast_reads", set()).add(name)
        if name == "__class__":  # through which a callback may assign a variable of its class
            return original_class(self)
        return super().__getattribute__(name)


@contextmanager
def noting_callback_reads(trainer: Any, roots: Mapping[str, Any], was_read: dict[str, bool]) -> Iterator[None]:
    """Context manager that adds to `was_read` each callback among some roots, and the attributes that are read."""

    def release(name: str, callback: Any) -> None:
        reads = attributes(callback).pop("_outlast_reads", set())  # before `remove_mixin` adds its own
        remove_mixin(callback)
        was_read[name] = "__dict__" in reads
        was_read.update({f"{name}.{attribute}": True for attribute in sorted(reads)})

    callback_ids = set(map(id, trainer.callbacks))
    with ExitStack() as stack:
        for name, root in roots.items():
            if id(root) in callback_ids:
                mix_in(root, _NotingReads)
                stack.callback(release, name, root)
        yield
