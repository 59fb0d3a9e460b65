"""Installs hooks in the interpreters that a rank starts, which have this directory in their `PYTHONPATH`."""

import importlib
import os
import sys
from contextlib import suppress

sys.path[:] = [entry for entry in sys.path if entry != os.path.dirname(__file__)]  # noqa: PTH120 (pathlib is slow)
with suppress(ImportError):  # an interpreter of another environment
    importlib.import_module("outlast.launch.rank.unmodified.plain_loop").watch_training()
    importlib.import_module("outlast.launch.rank.unmodified.listing_order").follow_rank()

# Run the module that this one hides. If there is none, Python ignores the error.
del sys.modules[__name__]
importlib.import_module(__name__)
