"""The launcher process imports no heavy libraries."""

import subprocess
import sys


def test_launch_imports_no_torch() -> None:
    code = "import sys, outlast.launch.supervisor; sys.exit(bool({'torch', 'torchft', 'numpy'} & set(sys.modules)))"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0
