"""Entry point of the launcher's lighthouse: finishes its imports, then waits for a byte on stdin before serving.

This lets a standby process be ready while another one serves. No quorum forms while the lighthouse restarts, and
imports take nearly all of that time.

    python -m outlast.launch.lighthouse_main PARENT_PID OPTIONS...

The options are those of `outlast lighthouse`.
"""

import os
import sys

from outlast.utils.entry_point import run_command
from outlast.utils.parent_death import die_with_parent


def main(args: list[str]) -> int:
    """Run the lighthouse server until the process is killed."""
    die_with_parent(int(args[0]))
    from outlast.replication.lighthouse.command import lighthouse_command  # slow, so only after `die_with_parent`

    return run_command(lighthouse_command, args[1:]) if os.read(0, 1) else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
