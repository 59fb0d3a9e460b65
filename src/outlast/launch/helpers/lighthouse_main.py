"""Entry point of the launcher's lighthouse: finishes its imports, then waits for a byte on stdin before serving.

This lets a standby process be ready while another one serves. No quorum forms while the lighthouse restarts, and
imports take nearly all of that time.

    python -m outlast.launch.helpers.lighthouse_main PARENT_PID ENDPOINT RUN_ID OPTIONS...

The endpoint and the run's id are those of a `GatewayAddress`, or empty if no other host takes part. The options are
those of `outlast lighthouse`.
"""

import os
import sys
from functools import partial

from outlast.utils.processes.entry_point import run_command
from outlast.utils.processes.parent_death import die_with_parent


def main(args: list[str]) -> int:
    """Run the lighthouse server until the process is killed."""
    parent, endpoint, run_id, *options = args
    die_with_parent(int(parent))
    # These are slow, so they come after `die_with_parent`.
    from outlast.config import job_token
    from outlast.core.network.addresses import Endpoint
    from outlast.core.network.keys import JobKey
    from outlast.core.replication.lighthouse.command import lighthouse_command
    from outlast.core.replication.lighthouse.gateway import Gateway
    from outlast.core.replication.lighthouse.gateway_client import GatewayAddress

    gateway = None
    if endpoint:
        key = JobKey.from_token(job_token())
        key.server_context()  # creates the certificates ahead of time
        gateway = Gateway(GatewayAddress(Endpoint.parse(endpoint), run_id), key)
    return run_command(partial(lighthouse_command, gateway=gateway), options) if os.read(0, 1) else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
