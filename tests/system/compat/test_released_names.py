"""The module paths, top-level names and `Trainer` members of earlier releases keep working."""

import subprocess
import sys


def test_aliases_import_nothing_eagerly():
    code = "import sys, outlast.base.seat, outlast.loop; assert 'torch' not in sys.modules"
    subprocess.run([sys.executable, "-c", code], check=True, timeout=60)


def test_every_old_module_can_be_imported_from_its_old_package():
    """This needs a new process, because importing a module by its full path makes it an attribute of its package."""
    code = """
from outlast._compat import ALIASES, MOVED
for path in sorted({*ALIASES, *MOVED} - {"outlast.loop.kernels"}):  # which needs Triton
    if ":" not in path:
        exec("from {0} import {2}".format(*path.rpartition(".")))
"""
    subprocess.run([sys.executable, "-c", code], check=True, timeout=300)
