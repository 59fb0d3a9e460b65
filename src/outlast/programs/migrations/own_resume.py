"""The loops of a run that release 0.7.0 has begun, whose script may resume from a checkpoint of its own.

Such a run has no record of the files that its first start saw, so a restart may still see that checkpoint. It isn't
rejected for that, and gets the numbers of the first start back. But it may have made a `range` from them already.
"""

import itertools
from collections.abc import Iterator
from typing import Any

from outlast.programs.loops.cursor import LoopPosition


def renumbered(items: Iterator[Any], position: LoopPosition) -> Iterator[Any]:
    """Put back the first items of a loop over consecutive integers, if it now begins at a later one."""
    first = position.first_item
    if first is not None and position.item == first + position.num_passes - 1:
        for item in itertools.islice(items, 1):
            yield from range(first, item) if type(item) is int else ()
            yield item
    yield from items
