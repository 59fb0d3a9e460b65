"""Gives the simulated GPU to every interpreter that has this directory in its `PYTHONPATH`."""

import importlib
import importlib.util
import os
import sys

SITE = os.path.dirname(__file__)  # noqa: PTH120 (pathlib is slow)

# The package is loaded by its path, because the directory above it has modules that would hide a script's own.
spec = importlib.util.spec_from_file_location("simgpu", f"{SITE.rpartition('/')[0]}/__init__.py")
assert spec
sys.modules["simgpu"] = importlib.util.module_from_spec(spec)
importlib.import_module("simgpu.import_hook").install()

# Run the module that this one hides. If there is none, Python ignores the error.
sys.path[:] = [entry for entry in sys.path if entry != SITE]
del sys.modules[__name__]
importlib.import_module(__name__)
