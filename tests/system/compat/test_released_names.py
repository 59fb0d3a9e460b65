"""The module paths, top-level names and `Trainer` members of earlier releases keep working."""

import subprocess
import sys


def test_aliases_import_nothing_eagerly():
    code = "import sys, outlast.base.seat, outlast.loop; assert 'torch' not in sys.modules"
    subprocess.run([sys.executable, "-c", code], check=True, timeout=60)
