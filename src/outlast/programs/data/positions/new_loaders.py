"""The iterators that the script keeps over a `DataLoader` which training has created, as for noise on its first use.

The tracker rebuilds such a loader, so a restarted script doesn't create it again, and neither its iterator. That is
therefore created here, without a read. `LoaderPositions` then gives it its stored pass, as it does any other.
"""

import weakref
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from torch.utils.data import DataLoader

from outlast.programs.data.positions.observed_iterator import ObservedIterator
from outlast.programs.data.positions.readers import values_on_stack

Values = Sequence[tuple[str, Any]]


class NewLoaders:
    """Describes those iterators, and creates them again.

    Args:
        initial_values: The result of `values_on_stack` when the training begins.
    """

    def __init__(self, initial_values: Values = ()) -> None:
        self._initial = weakref.WeakSet(value for _, value in initial_values if isinstance(value, DataLoader))

    def describe(self, values: Values) -> dict[str, str]:
        """Return the path of each such iterator with that of its loader, a loader's oldest iterator first."""
        paths = {id(value): path for path, value in values}
        sources = dict.fromkeys(value.source for _, value in values if type(value) is ObservedIterator)
        found = dict[str, str]()
        for source in sources:
            loader = source.loader()
            if loader is None or loader in self._initial or id(loader) not in paths:
                continue
            found |= {paths[id(each)]: paths[id(loader)] for each in source.iterators.values() if id(each) in paths}
        return found


def recreate_iterators(
    stored: Mapping[str, str], create: Callable[[Any], Any], restore_values: Callable[[], None]
) -> dict[str, Any]:
    """Return those iterators of `NewLoaders.describe` that this process lacks, by path.

    Args:
        stored: That result.
        create: Returns an iterator that hasn't begun, given its loader.
        restore_values: Gives the script the checkpoint's values, including the loaders.
    """
    if not stored:
        return {}
    values = dict(values_on_stack(enters_iterators=False))
    if not all(isinstance(values.get(path), DataLoader) for path in stored.values()):
        restore_values()
        values = dict(values_on_stack(enters_iterators=False))
    # The code between two loops may have made the iterators too.
    iterated = {id(value.source.loader()) for value in values.values() if type(value) is ObservedIterator}
    loaders = {path: values.get(loader_path) for path, loader_path in stored.items()}
    return {
        path: create(each)
        for path, each in loaders.items()
        if isinstance(each, DataLoader) and id(each) not in iterated
    }
