"""Batch sources over data that can only be read in order.

Start reading at `open_stream.py`.
"""

import sys
from typing import Any


def is_hf_stream(dataset: Any) -> bool:
    """Return whether an object is an `IterableDataset` of the `datasets` library."""
    module = sys.modules.get("datasets.iterable_dataset")
    return module is not None and isinstance(dataset, module.IterableDataset)
