"""Estimates how many items a loop's header gives, to show the progress and to foresee an epoch's end.

Asking must not change the training. A sampler's own `__len__` may shuffle, and a stream's may read all of its data, so
neither is called. Such a header has no known length, unless the script has told a progress bar.
"""

import inspect
import operator
import sys
from collections.abc import Sized
from contextlib import suppress
from types import GeneratorType, WrapperDescriptorType
from typing import Any

from torch import Tensor
from torch.utils.data import DataLoader

from outlast.programs.data.positions.generator_counts import has_length
from outlast.programs.data.positions.iterator_parts import wrapped_by
from outlast.programs.data.positions.observed_iterator import ObservedIterator

_SAMPLER_MODULES = ("torch.utils.data.", "accelerate.data_loader")
"""Where the samplers are defined whose `__len__` only computes with the length of what they wrap."""
_MAX_WRAPPERS = 8


def estimate_length(header: Any) -> int | None:
    """Return the number of items that a value is expected to give, or None if that is unknown."""
    with suppress(Exception):  # a dataset's `__len__` may raise anything
        return _length_of(header, _MAX_WRAPPERS)
    return None


def _length_of(value: Any, depth: int) -> int | None:
    cls = type(value)  # a wrapper's `__class__` may be that of its loader
    if not depth:
        return None
    if cls is Tensor or isinstance(inspect.getattr_static(cls, "__len__", None), WrapperDescriptorType):
        return len(value)
    if has_length(value):
        return operator.length_hint(value)
    if issubclass(cls, DataLoader):
        return _length_of_sampler(value._index_sampler)
    if cls is ObservedIterator:  # in `enumerate(DataLoader(...))`, only torch's iterator is left of the loader
        loader = value.source.loader()
        return _length_of_sampler((value._inner if loader is None else loader)._index_sampler)
    lengths = [_length_of(each, depth - 1) for each in _sources_of(value)]
    # `zip` ends with its shortest argument. One without a length is usually endless, such as `itertools.cycle`.
    shortest = min((each for each in lengths if each is not None), default=None)
    if shortest is None and _is_progress_bar(value) and value.total:
        return int(value.total - value.n)
    return shortest


def _sources_of(value: Any) -> list[Any]:
    """Return the iterables from each of which a wrapper takes one item for each of its own."""
    if type(value) in (enumerate, zip, map):
        return wrapped_by(value)
    if type(value) is GeneratorType:
        frame = value.gi_frame
        return [frame.f_locals.get("self")] if frame and frame.f_code.co_name == "__iter__" else []
    if _is_progress_bar(value):
        return [value.iterable]
    if issubclass(type(value), Sized):  # such as the loaders of Accelerate and Fabric
        loaders = [each for each in vars(value).values() if issubclass(type(each), DataLoader)]
        return loaders if len(loaders) == 1 else []
    return []


def _is_progress_bar(value: Any) -> bool:
    module = sys.modules.get("tqdm.std")
    return module is not None and issubclass(type(value), module.tqdm)


def _length_of_sampler(sampler: Any) -> int | None:
    """Return the number of a loader's batches. It may call the dataset's `__len__`, as torch does for each pass."""
    part = sampler
    while part is not None and type(part) not in (list, tuple, range):
        method = inspect.getattr_static(type(part), "__len__", None)
        if not getattr(method, "__module__", "").startswith(_SAMPLER_MODULES):
            return None
        part = vars(part).get("sampler", vars(part).get("batch_sampler"))
    return len(sampler)
